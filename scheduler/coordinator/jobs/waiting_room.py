"""The waiting room of a service: processes that belong to no job yet.

- Servers wait for any job. A job gets one server of each agent (``gradsum server --jobs``) at most,
  so that its load is spread over the machines.
- Relays and workers without a rank wait for a job of a certain name.
- All of them repeat their Hello every second. A server that has stopped doing so is not given to a
  job.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass
from typing import Final

from gradsum.proto.control import Hello
from gradsum.scheduler.members.member import SERVER

MOST: Final = 4096  # processes that may wait
FRESH: Final = 4.0  # s since the last Hello of a server that is alive


@dataclass(slots=True)
class Guest:
    """A process that waits. Times are those of its first and its last Hello."""

    hello: Hello
    since: float
    heard: float


class WaitingRoom:
    """``guests``: by routing id, in the order of their arrival."""

    __slots__ = ("guests",)

    def __init__(self) -> None:
        self.guests: dict[bytes, Guest] = {}

    def enter(self, peer: bytes, hello: Hello, now: float) -> Guest | None:
        """Keep a Hello, or note that it was repeated; None if the room is full."""
        guest = self.guests.get(peer)
        if guest is None:
            if len(self.guests) >= MOST:
                return None
            guest = self.guests[peer] = Guest(hello, now, now)
        guest.hello, guest.heard = hello, now
        return guest

    def leave(self, peer: bytes) -> None:
        """A process is gone, or belongs to a job now."""
        self.guests.pop(peer, None)

    def server(self, agents: Container[str], now: float) -> tuple[bytes, Hello] | None:
        """The server that has waited longest, of none of these agents."""
        for peer, guest in self.guests.items():
            hello = guest.hello
            if hello.role == SERVER and now - guest.heard < FRESH and hello.launcher not in agents:
                return peer, hello
        return None

    def servers(self) -> dict[bytes, Guest]:
        """All servers that wait."""
        return {peer: guest for peer, guest in self.guests.items() if guest.hello.role == SERVER}

    def awaiting(self) -> list[tuple[bytes, Hello]]:
        """Relays and workers that wait for a job."""
        found = [(peer, guest.hello) for peer, guest in self.guests.items()]
        return [(p, hello) for p, hello in found if hello.role != SERVER]

"""Processes that have contacted a multi-job service but are not assigned to a job yet.

- Servers wait for a job that may use them; see server_choice.py.
- Relays and workers without a rank wait for a job of a certain name.
- All of them resend their Hello every second. A server that has stopped doing so is not given to a
  job.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from gradsum.proto.control import Hello
from gradsum.scheduler.coordinator.members.member import SERVER

MAX_WAITING: Final = 4096  # maximum processes awaiting admission
HELLO_TIMEOUT: Final = 4.0  # seconds since its last Hello for which a server counts as alive


@dataclass(slots=True)
class WaitingProcess:
    """A process waiting for a job, with the times of its first and latest registration request
    (Hello).
    """

    hello: Hello
    since: float
    heard: float


class WaitingRoom:
    """The processes waiting for a job, by ZeroMQ routing ID and in order of arrival."""

    def __init__(self) -> None:
        self.entries: dict[bytes, WaitingProcess] = {}

    def enter(self, peer: bytes, hello: Hello, now: float) -> WaitingProcess | None:
        """Add or refresh a waiting process. Return None if too many are waiting."""
        entry = self.entries.get(peer)
        if entry is None:
            if len(self.entries) >= MAX_WAITING:
                return None
            entry = self.entries[peer] = WaitingProcess(hello, now, now)
        entry.hello, entry.heard = hello, now
        return entry

    def leave(self, peer: bytes) -> None:
        """Remove a process from the list of those awaiting admission."""
        self.entries.pop(peer, None)

    def list_live_servers(self, now: float) -> list[tuple[bytes, Hello]]:
        """Return the servers that still send their Hello, with the longest waiting first."""
        entries = self.servers().items()
        return [(peer, each.hello) for peer, each in entries if now - each.heard < HELLO_TIMEOUT]

    def servers(self) -> dict[bytes, WaitingProcess]:
        """Return the servers that are waiting for a job."""
        return {peer: entry for peer, entry in self.entries.items() if entry.hello.role == SERVER}

    def awaiting(self) -> list[tuple[bytes, Hello]]:
        """Return the workers and relays that are waiting for a job."""
        found = [(peer, entry.hello) for peer, entry in self.entries.items()]
        return [(p, hello) for p, hello in found if hello.role != SERVER]

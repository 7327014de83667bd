"""Processes that have contacted a multi-job service but are not assigned to a job yet.

- Servers wait for any job. A job gets at most one server per agent (``gradsum server --jobs``), so
  that its load is spread over the machines.
- Relays and workers without a rank wait for a job of a certain name.
- All of them resend their Hello every second. A server that has stopped doing so is not given to a
  job.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass
from typing import Final

from gradsum.proto.control import Hello
from gradsum.scheduler.members.member import SERVER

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

    def server(self, agents: Container[str], now: float) -> tuple[bytes, Hello] | None:
        """Return the live server that has waited longest for a job, or None.

        Servers started by one of ``agents`` (``gradsum server --jobs`` supervisors) are skipped.
        """
        for peer, entry in self.entries.items():
            hello = entry.hello
            if (
                hello.role == SERVER
                and now - entry.heard < HELLO_TIMEOUT
                and hello.launcher not in agents
            ):
                return peer, hello
        return None

    def servers(self) -> dict[bytes, WaitingProcess]:
        """Return the servers that are waiting for a job."""
        return {peer: entry for peer, entry in self.entries.items() if entry.hello.role == SERVER}

    def awaiting(self) -> list[tuple[bytes, Hello]]:
        """Return the workers and relays that are waiting for a job."""
        found = [(peer, entry.hello) for peer, entry in self.entries.items()]
        return [(p, hello) for p, hello in found if hello.role != SERVER]

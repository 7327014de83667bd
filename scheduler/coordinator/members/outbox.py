"""Outbox: collects outgoing messages and log lines of one step, addressed by rank or routing ID."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Any

from gradsum.scheduler.coordinator.members.events import Action, InvalidMessage, Log, Send
from gradsum.scheduler.coordinator.members.member import PARTICIPATING, Member
from gradsum.scheduler.coordinator.members.membership import Membership


class Outbox:
    """Collects the messages and other actions that the coordinator emits for one event.

    Messages to members that left, are lost, or have not reconnected after a restart are dropped.
    """

    def __init__(self, members: Membership) -> None:
        self._members = members
        self._actions: list[Action] = []

    def take(self) -> list[Action]:
        """Return and clear the queued actions."""
        actions, self._actions = self._actions, []
        return actions

    def add(self, action: Action) -> None:
        """Queue an action for the I/O layer to perform."""
        self._actions.append(action)

    def peer(self, peer: bytes, message: Any) -> None:
        """Queue a message for a connection, which need not belong to a member."""
        self._actions.append(Send(peer, message))

    def worker(self, rank: int, message: Any) -> None:
        """Queue a message for the worker with this rank."""
        self._present((self._members.workers[rank],), message)

    def workers(self, message: Any, but: Container[int] = ()) -> None:
        """Queue a message for all workers in the plan except ``but``, even those out of data."""
        group, ranks = self._members.workers.items(), self._members.ranks(*PARTICIPATING)
        self._present([m for r, m in group if r in ranks and r not in but], message)

    def servers(self, message: Any) -> None:
        """Queue a message for all servers and relays."""
        self._present(self._members.servers.values(), message)
        self._present(self._members.relays.members.values(), message)

    def log(self, level: str, text: str, key: str = "") -> None:
        """Queue a log message. Messages that share a nonempty ``key`` are rate-limited."""
        self._actions.append(Log(level, text, key, self._members.job or ""))

    def reject_message(self, peer: bytes, text: str) -> None:
        """Count and log an invalid message."""
        self._actions.append(InvalidMessage(peer, text))

    def _present(self, members: Iterable[Member], message: Any) -> None:
        self._actions += [Send(m.peer, message) for m in members if m.present and m.peer]

"""Matches the replies of table servers to requests, and detects lost servers."""

from __future__ import annotations

import itertools
import logging
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any, Final

from gradsum.errors import StallTimeout
from gradsum.proto.tables import DRAINING, Body, Ping, Pong, Push, Rejected
from gradsum.ranges import format_ranges
from gradsum.scheduler.plan.table_placement import Server
from gradsum.worker.calls.agreement import find_error_class
from gradsum.worker.interfaces import Session
from gradsum.worker.network.table_connections import Connections

_LOSSES: Final = ("PeerLost", "Refused")  # rejections that another replica can make up for
_log = logging.getLogger("gradsum.worker")


@dataclass(eq=False)
class Call:
    """A request. It is done with a ``reply``, or without one if its server was lost.

    The reply to Open is Rejected if the server lacks the memory.
    """

    server: str
    is_done: bool = False
    reply: Any = None
    body: Body = None


class Calls:
    """The requests of one rank for one table.

    Attributes:
        addresses: The address of each server that has been connected, by ID.
        lost: Why each server was lost, until the caller removes it.
        draining: The servers that have asked to be relieved of the table (T6).
    """

    def __init__(self, session: Session, connections: Connections, table: str) -> None:
        self._session, self._connections, self._table = session, connections, table
        self.addresses: dict[str, str] = {}
        self.lost: dict[str, str] = {}
        self.connected: set[str] = set()
        self.draining: set[str] = set()
        self._numbers = itertools.count(1)
        self._pending: dict[int, Call] = {}
        self._pinged: dict[str, float] = {}
        self._missing: set[int] = set()

    def connect(self, server: Server) -> None:
        """Connect to a server, unless it is connected or lost."""
        if server.id not in self.connected and server.id not in self.lost:
            self.addresses[server.id] = server.address
            self.connected.add(server.id)
            self._connections.connect(server)

    def disconnect(self, server: str) -> None:
        """Close a connection, and end its calls without a reply."""
        self.connected.discard(server)
        self._pinged.pop(server, None)
        self._connections.disconnect(server)
        for req in [req for req, call in self._pending.items() if call.server == server]:
            self._pending.pop(req).is_done = True

    def lose(self, server: str, reason: str) -> None:
        """Stop using a server."""
        self.lost.setdefault(server, reason)
        self.disconnect(server)

    def start(self, server: str, kind: Callable[..., Any], *fields: Any, body: Body = None) -> Call:
        """Send a request."""
        call, req = Call(server, server not in self.connected or kind is Push), next(self._numbers)
        if not call.is_done:
            self._pending[req] = call
        self._connections.send(server, kind(req, *fields), body)
        return call

    def wait(self, calls: Collection[Call] | None = None, cause: str = "") -> None:
        """Wait until the calls, by default all, are done. ``cause`` explains a long wait."""
        settings, started = self._session.settings, time.monotonic()
        waiting = list(self._pending.values() if calls is None else calls)
        next_ping, warns_at = started + settings.heartbeat, started + settings.stall_warning
        while waiting := [call for call in waiting if not call.is_done]:
            self._receive(min(settings.heartbeat, 0.1))
            if (now := time.monotonic()) < next_ping:
                continue
            self._session.check()
            servers = {call.server for call in waiting if not call.is_done}
            if servers and now - started > settings.stall_timeout:
                raise StallTimeout(
                    f"{self._describe_wait(servers, cause)}, for {now - started:.0f} s",
                    peer=self.addresses[min(servers)],
                    tensor=self._table,
                    hint="all ranks must take the same steps; otherwise raise stall_timeout",
                )
            if servers and now > warns_at:
                warns_at = 2 * now - started
                text = self._describe_wait(servers, cause)
                _log.warning("%s, for %.0f s so far", text, now - started)
            next_ping, self._missing = now + settings.heartbeat, set()
            for server in servers:
                self._probe(server, now)

    def close(self) -> None:
        """Close all connections."""
        self.connected.clear()
        self._connections.close()

    def _probe(self, server: str, now: float) -> None:
        if server not in self._pinged:
            self._pinged[server] = now
            self._connections.send(server, Ping())
        elif now - self._pinged[server] > (lease := self._session.settings.lease):
            self.lose(server, f"it has not answered for {lease:g} s")

    def _receive(self, timeout: float) -> None:
        for server, message, body in self._connections.receive(timeout):
            self._pinged.pop(server, None)
            if server not in self.connected:
                continue
            if isinstance(message, Pong):
                self._missing.update(message.missing)
            elif message == DRAINING:
                self.draining.add(server)
            elif not isinstance(message, Rejected) or (message.kind == "Refused" and message.req):
                if call := self._pending.pop(message.req, None):
                    call.is_done, call.reply, call.body = True, message, body
            elif message.kind in _LOSSES:
                self.lose(server, describe_rejection(message))
            else:
                address = self.addresses[server]
                text = f"table server {address}: {message.message}"
                raise find_error_class(message.kind)(
                    text, peer=address, tensor=self._table, hint=message.hint or None
                )

    def _describe_wait(self, servers: Collection[str], cause: str) -> str:
        addresses = ", ".join(sorted(self.addresses[server] for server in servers))
        cause = f"waits for rank {format_ranges(self._missing)}" if self._missing else cause
        return f"table {self._table!r} waits for table server {addresses}" + (
            cause and f", which {cause}"
        )


def describe_rejection(message: Rejected) -> str:
    """Return why a server has rejected a request, with its remedy."""
    return "; ".join(filter(None, (message.message, message.hint)))

"""The sockets between a worker and the table servers, and its view of the coordinator's list.

Calls block the training thread, so no Python thread serves these sockets. ZeroMQ's I/O thread
transfers the messages in the background.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from gradsum.errors import GradsumError, ProtocolError, Unreachable
from gradsum.proto.address import Address, parse_address, parse_addresses
from gradsum.proto.control import ListTableServers, TableServerReport, TableServers
from gradsum.proto.handshake import read_terms
from gradsum.proto.limits import PROTOCOL
from gradsum.proto.tables import (
    FROM_CONTROL,
    TO_CONTROL,
    Body,
    Connect,
    Framing,
    Granted,
    Ping,
    Rejected,
)
from gradsum.proto.transport.client import request
from gradsum.proto.transport.dialer import DataConnections, Dialer
from gradsum.proto.transport.fork_safety import close_in_forked_children
from gradsum.proto.transport.keys import find_keys, keys_of
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.sockets import Context, new_context, resolve
from gradsum.scheduler.plan.table_placement import Server
from gradsum.settings.table import Settings

_POLL_SECONDS: Final = 0.1  # between two lookups of replacement servers
_ATTEMPT_SECONDS: Final = 2.0  # after which a lookup is repeated


class Received(NamedTuple):
    """A message from a table server. A failed connection ends with Rejected."""

    server: str
    message: Any
    body: Body = None


def _describe_failure(text: str) -> Rejected:
    return Rejected(0, "PeerLost", text, "")


class _Connection:
    """A control connection and the data connection that it grants. Neither reconnects."""

    def __init__(self, dialer: Dialer, server: Server, settings: Settings) -> None:
        self._id, self._terms = server.id, read_terms(settings)
        host, port = parse_address(server.address)
        self._address = Address(resolve(host), port)
        self.control = dialer.dial_control(self._address, "server")
        self.control.send(TO_CONTROL.encode(Connect(PROTOCOL, self._terms)))
        self._data = DataConnections(dialer, f"table server {server.address}")
        self._framing: Framing | None = None  # once the server has proven its secret
        self._queued: list[tuple[Any, Body]] = []  # until then

    def send(self, message: Any, body: Body) -> bool:
        """Send or queue a request, and return False if the connection has failed."""
        if self._framing is None:
            self._queued.append((message, body))
            return True
        return all(self._data.pipes[0].send(*each) for each in self._framing.encode(message, body))

    def receive(self, pipe: Pipe) -> Iterator[tuple[Any, Body]]:
        """Yield the messages that have arrived on a pipe. Raise ProtocolError if it has failed."""
        messages = pipe.receive()
        if not messages and pipe.broken:
            raise ProtocolError(
                "its connection has closed"
                if self._data.pipes
                else "it is unreachable, or has refused this worker's keys"
            )
        for _, head, body in messages:
            if pipe is self.control:
                if isinstance(message := FROM_CONTROL.decode(head), Granted):
                    self._dial(message)
                else:
                    yield message, None
            elif self._framing is None:
                self._accept(head)
            elif reply := self._framing.decode(head, body):
                yield reply

    def _dial(self, granted: Granted) -> None:
        if granted.server != self._id:
            raise ProtocolError("another process has taken its port")
        address = self._address._replace(port=granted.port)
        self._data.open(address, granted.permit, self._terms)
        close_in_forked_children(self, self._address, address)

    def _accept(self, proof: bytes) -> None:
        self._data.verify_proof(0, proof)
        self._framing = Framing(self._data.endpoints[0], is_server=False)
        queued, self._queued = self._queued, []
        if not all(self.send(*each) for each in queued):
            raise ProtocolError("its connection has closed")

    @property
    def pipes(self) -> list[Pipe]:
        """The open pipes."""
        return [self.control, *self._data.pipes]


class Connections:
    """One table's connections, by server ID. Only one thread may use them at a time."""

    def __init__(self, context: Context, settings: Settings) -> None:
        self._settings, self._poller = settings, Poller()
        self._dialer = Dialer(context, self._poller, find_keys(settings, "worker"), NameLookup())
        self._open: dict[str, _Connection] = {}
        self._failures: list[Received] = []

    def connect(self, server: Server) -> None:
        """Start connecting to a server."""
        try:
            self._open[server.id] = _Connection(self._dialer, server, self._settings)
        except Unreachable as error:
            self._fail(server.id, error.message)

    def send(self, server: str, message: Any, body: Body = None) -> None:
        """Queue a request, or a Ping that overtakes the requests. ``receive`` reports failures."""
        if (connection := self._open.get(server)) is None:
            return
        if isinstance(message, Ping):
            connection.control.send(TO_CONTROL.encode(message))
        elif not connection.send(message, body):
            self._fail(server, "its connection has closed")

    def receive(self, timeout: float) -> list[Received]:
        """Wait up to ``timeout`` seconds, and return the messages that have arrived."""
        ready = self._poller.poll(0 if self._failures else int(timeout * 1000))
        found: list[Received] = []
        for server, connection in list(self._open.items()):
            try:
                for pipe in connection.pipes:
                    if pipe.socket in ready:
                        found.extend(Received(server, *each) for each in connection.receive(pipe))
            except ProtocolError as error:
                self._fail(server, error.message)
        failures, self._failures = self._failures, []
        return found + failures

    def disconnect(self, server: str) -> None:
        """Close the connection to a server, which frees the table once all ranks have done so."""
        self._failures = [each for each in self._failures if each.server != server]
        if connection := self._open.pop(server, None):
            for pipe in connection.pipes:
                pipe.close()

    def close(self) -> None:
        """Close all connections."""
        self._open.clear()
        self._dialer.close()
        self._poller.close()

    def _fail(self, server: str, text: str) -> None:
        self.disconnect(server)
        self._failures.append(Received(server, _describe_failure(text)))


class TableNetwork:
    """Finds table servers and opens connections to them, for all tables of a job.

    ``is_cut_off`` tells whether the session has given up on a silent coordinator.
    """

    def __init__(self, settings: Settings, is_cut_off: Callable[[], bool] = lambda: True) -> None:
        self._settings = settings
        self._is_cut_off = is_cut_off
        self._context = new_context(settings.io_threads)
        self._latest: Sequence[TableServerReport] = ()
        self._lookup: threading.Thread | None = None

    def open_connections(self) -> Connections:
        """Return an empty set of connections for one table."""
        return Connections(self._context, self._settings)

    def list_servers(self) -> Sequence[TableServerReport]:
        """Ask the coordinator for the table servers, waiting for it as long as the job does."""
        settings, started = self._settings, time.monotonic()
        while True:
            try:
                return self._request_servers()
            except Unreachable:
                limit = settings.request_timeout if self._is_cut_off() else settings.stall_timeout
                if time.monotonic() - started > limit:
                    raise
                time.sleep(_POLL_SECONDS)  # refused keys fail at once

    def poll_servers(self) -> Sequence[TableServerReport]:
        """Return the result of the last background lookup once, and start another. Never blocks."""
        if self._lookup is not None and self._lookup.is_alive():
            return ()
        latest, self._latest = self._latest, ()
        self._lookup = threading.Thread(target=self._look_up, name="gradsum-tables", daemon=True)
        self._lookup.start()
        return latest

    def _look_up(self) -> None:
        time.sleep(_POLL_SECONDS)
        with contextlib.suppress(GradsumError):
            self._latest = self._request_servers()

    def _request_servers(self) -> Sequence[TableServerReport]:
        first, *others = parse_addresses(self._settings.coordinator or "")
        keys = keys_of(self._settings, "worker")
        reply = request(first, ListTableServers(1), _ATTEMPT_SECONDS, keys, tuple(others))
        if not isinstance(reply, TableServers):
            raise ProtocolError(
                f"the coordinator at {first} does not list table servers", hint="upgrade it"
            )
        return reply.servers

    def close(self) -> None:
        """Release the sockets' context. All connections must be closed."""
        if self._lookup is not None:
            self._lookup.join(_POLL_SECONDS + 2 * _ATTEMPT_SECONDS)
        self._context.term()

"""The sockets between workers and servers, which deliver in order or fail (C1).

A message has a head and an optional body. Sending never blocks and never drops silently.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Final

import zmq

from gradsum.proto.address import Address, parse_address
from gradsum.proto.sealing import KeyState
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.poller import BATCH, Mode, Poller, Received
from gradsum.proto.transport.sockets import (
    CONTROL_LIMIT,
    DATA_LIMIT,
    NOW,
    Context,
    Socket,
    connect,
    new_dealer,
)

NEVER: Final = 1 << 29
"""Milliseconds (six days) until a DEALER reconnects. With -1, libzmq 4.3.5 drops the unread
messages of a closed connection, and aborts the process if that happens between a head and its body.
"""

_monitors: Final = itertools.count()


class Pipe:
    """A non-blocking DEALER or ROUTER socket that is registered with a poller.

    ``address`` is a DEALER's destination.
    """

    def __init__(
        self,
        socket: Socket,
        poller: Poller,
        address: Address | None = None,
        *,
        frames: bool = False,
    ) -> None:
        """Register a socket. ``frames`` says that it carries data frames, which have a priority."""
        self.socket = socket
        self.address = address
        self._poller = poller
        self._monitor: Socket | None = None
        self._broken = self.closed = False
        if address is not None:
            name = f"inproc://gradsum-pipe-{next(_monitors)}"
            self._monitor = socket.get_monitor_socket(
                zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED, name
            )
            self._monitor.getsockopt(zmq.EVENTS)  # its descriptor signals only after an empty read
        self._mode = Mode.ORDERED | (Mode.FRAMES if frames else Mode.ORDERED)
        if address is None:
            self._mode |= Mode.ROUTED
        poller.register(socket, monitor=self._monitor, mode=self._mode)

    def send(self, head: bytes, body: memoryview | None = None, route: bytes = b"") -> bool:
        """Queue a message for sending, without copying its body if that is large.

        Return False if the connection is known to be closed, or its queue is full.
        """
        return self._poller.send(self.socket, route, head, body) and not self._broken

    def receive(self) -> list[Received]:
        """Return a batch of the messages that have arrived."""
        return self._poller.receive(self.socket)

    def expect(self, state: KeyState) -> None:
        """Allow the next batch to be decrypted on arrival, continuing from ``state``."""
        self._poller.expect(self.socket, state)

    def find_descriptor(self, route: bytes) -> int:
        """Return the connection on which a message without a body arrived in the last batch."""
        return self._poller.find_descriptor(self.socket, route)

    @property
    def broken(self) -> bool:
        """Whether a DEALER's connection has failed.

        Check it whenever ``receive`` returns nothing.
        """
        if self._monitor is not None:
            self._broken = bool(int(self._monitor.getsockopt(zmq.EVENTS)) & zmq.POLLIN)
        return self._broken or self._poller.has_failed(self.socket)

    def close(self) -> None:
        """Close the socket and discard unsent messages."""
        self.closed = True
        self._poller.unregister(self.socket)
        if self._monitor is not None:
            self.socket.disable_monitor()  # first: an event without a reader blocks the I/O thread
            self._monitor.close(0)
        self.socket.close(0)


class Dialer:
    """Opens a worker's or relay's connections to servers."""

    def __init__(
        self, context: Context, poller: Poller, keys: Keys | None, names: NameLookup
    ) -> None:
        self.keys = keys
        self._context = context
        self.poller = poller
        self._names = names
        self._pipes: list[Pipe] = []

    def resolve(self, endpoint: str, *, refresh: bool = False) -> Address | None:
        """Return an endpoint's IP address and port, or None while DNS is pending.

        With ``refresh``, start a new lookup.
        """
        host, port = parse_address(endpoint)
        if refresh or not self._names.where(host):
            self._names.look_up(host)
        found = self._names.where(host)
        return Address(found, port) if found else None

    def dial_control(self, address: Address, role: str) -> Pipe:
        """Open a control connection. With keys enabled, the peer must have the key of ``role``."""
        socket = new_dealer(
            self._context, max_message=CONTROL_LIMIT, heartbeat=0, keys=self.keys, to=role
        )
        return self._connect(socket, address)

    def dial_data(self, address: Address, ticket: bytes) -> Pipe:
        """Open a data connection, authenticated by ``ticket``."""
        socket = new_dealer(self._context, max_message=DATA_LIMIT, heartbeat=0)
        socket.setsockopt(zmq.PLAIN_USERNAME, b"ticket")
        socket.setsockopt(zmq.PLAIN_PASSWORD, ticket)
        return self._connect(socket, address, frames=True)

    def _connect(self, socket: Socket, address: Address, *, frames: bool = False) -> Pipe:
        socket.setsockopt(zmq.RECONNECT_IVL, NEVER)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, 0)
        pipe = Pipe(socket, self.poller, address, frames=frames)
        self._pipes = [*(each for each in self._pipes if not each.closed), pipe]
        connect(socket, address)
        return pipe

    def close(self) -> None:
        """Close any sockets that are still open, so that ZeroMQ does not block at shutdown."""
        for pipe in self._pipes:
            if not pipe.closed:
                pipe.close()


class TicketGate:
    """Authenticates connections to a server's data port by single-use ticket (ZAP, RFC 27)."""

    def __init__(self, context: Context) -> None:
        self.socket = context.socket(zmq.ROUTER)
        self.socket.bind("inproc://zeromq.zap.01")

    def answer(self, redeem: Callable[[bytes, str], bool]) -> None:
        """Admit the waiting connections for which ``redeem(ticket, host)`` is true."""
        for _ in range(BATCH):
            try:
                request = self.socket.recv_multipart(NOW)
            except zmq.Again:
                return
            host, mechanism, ticket = request[5], request[7], request[-1]
            admitted = mechanism == b"PLAIN" and redeem(ticket, host.decode("ascii", "replace"))
            status = b"200" if admitted else b"400"
            self.socket.send_multipart([*request[:4], status, b"", b"", b""], NOW)

"""The sockets between workers and servers, which deliver in order or fail (C1).

A message has a head and an optional body. Sending never blocks and never drops silently. This
module calls pyzmq's compiled methods directly, since their Python wrappers cost as much as they do.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any, Final

import zmq
import zmq.backend

from gradsum.proto.address import Address, parse_address
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.sockets import (
    CONTROL_LIMIT,
    DATA_LIMIT,
    MORE,
    NOW,
    Context,
    Socket,
    connect,
    new_dealer,
)

BATCH: Final = 32  # messages taken from one socket before the others have their turn
BATCH_BYTES: Final = 1 << 20  # the same limit in bytes

NEVER: Final = 1 << 29
"""Milliseconds (six days) until a DEALER reconnects. With -1, libzmq 4.3.5 drops the unread
messages of a closed connection, and aborts the process if that happens between a head and its body.
"""

_monitors: Final = itertools.count()

Received = tuple[bytes, bytes, memoryview | None]
"""Routing id (empty on a DEALER), head and body. The head is empty if there were further parts."""

_send: Final[Any] = zmq.backend.Socket.send
_recv: Final[Any] = zmq.backend.Socket.recv


class Pipe:
    """A non-blocking DEALER or ROUTER socket that is registered with a poller.

    ``address`` is a DEALER's destination.
    """

    def __init__(self, socket: Socket, poller: Poller, address: Address | None = None) -> None:
        self.socket = socket
        self.address = address
        self._poller = poller
        self._heads: dict[bytes, zmq.Frame] = {}  # of the last batch's messages without a body
        self._monitor: Socket | None = None
        self._broken = self.closed = False
        if address is not None:
            name = f"inproc://gradsum-pipe-{next(_monitors)}"
            self._monitor = socket.get_monitor_socket(
                zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED, name
            )
            self._monitor.getsockopt(zmq.EVENTS)  # its descriptor signals only after an empty read
        poller.register(socket, monitor=self._monitor)

    def send(self, head: bytes, body: memoryview | None = None, route: bytes = b"") -> bool:
        """Queue a message for sending, without copying its body if that is large.

        Return False if the connection is known to be closed, or its queue is full.
        """
        socket = self.socket
        self._poller.used.add(socket)
        try:
            if route:
                _send(socket, route, MORE)
            if body is None:
                _send(socket, head, NOW)
            else:
                _send(socket, head, MORE)
                owner: Any = body.obj  # ZeroMQ shares a frame of its own by a reference count
                whole = type(owner) is zmq.Frame and len(owner) == body.nbytes
                _send(socket, owner if whole else body, NOW, False)
        except zmq.ZMQError:
            return False
        return not self._broken

    def receive(self) -> list[Received]:
        """Return a batch of the messages that have arrived."""
        socket, nbytes = self.socket, 0
        messages: list[Received] = []
        self._heads = {}
        try:
            while len(messages) < BATCH and nbytes < BATCH_BYTES:
                route = b"" if self.address else _recv(socket, NOW)
                part = _recv(socket, NOW, False)
                head, body = part.bytes, None
                if part.more:
                    part = _recv(socket, NOW, False)
                    body = memoryview(part)
                    while part.more:
                        head, part = b"", _recv(socket, NOW, False)
                else:
                    self._heads[route] = part
                nbytes += len(part)
                messages.append((route, head, body))
        except zmq.Again:
            self._poller.used.discard(socket)
        return messages

    def find_descriptor(self, route: bytes) -> int:
        """Return the file descriptor of a peer that sent a message without a body in the last
        batch."""
        return int(self._heads[route].get(zmq.SRCFD))

    @property
    def broken(self) -> bool:
        """Whether a DEALER's connection has failed.

        Check it whenever ``receive`` returns nothing.
        """
        if self._monitor is not None:
            self._broken = bool(int(self._monitor.getsockopt(zmq.EVENTS)) & zmq.POLLIN)
        return self._broken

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
        self._poller = poller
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
        return self._connect(socket, address)

    def _connect(self, socket: Socket, address: Address) -> Pipe:
        socket.setsockopt(zmq.RECONNECT_IVL, NEVER)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, 0)
        pipe = Pipe(socket, self._poller, address)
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

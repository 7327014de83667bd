"""Detects a ROUTER's closed connections, within milliseconds, and its failed handshakes.

ZeroMQ does not tell a ROUTER when a peer disconnects. But each received frame has the descriptor of
its connection (SRCFD), and the socket's monitor reports which descriptor was closed.

- One I/O thread produces both. The monitor's events are read before a routing id is noted, so a
  later event cannot belong to an earlier connection with the same descriptor.
- A connection that closes before its first message was read is reported with the next one of its
  descriptor. Until then the ROUTER itself refuses to send to it.
- Frames of the oldest ZMTP version have no descriptor; no member speaks it.
"""

from __future__ import annotations

import socket
import struct
from collections import OrderedDict
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import zmq

from gradsum.proto.transport.descriptors import borrow_socket
from gradsum.proto.transport.keys import ENDED
from gradsum.proto.transport.sockets import Socket, to_milliseconds

if TYPE_CHECKING:
    from gradsum.proto.transport.authenticator import Authenticator

_EVENT: Final = struct.Struct("=Hi")  # pyzmq's parser imports asyncio, which slows a relay's start
_REMEMBERED: Final = 4096  # closed connections whose queued messages are recognized


EVENTS: Final = (
    zmq.EVENT_ACCEPTED | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)
"""The socket monitor events that Handshakes needs, in addition to EVENT_DISCONNECTED."""

_FOREIGN: Final = (
    "with the keys of another service was refused",
    "copy this service's key directory to it",
)
_NONE: Final = "without keys was refused", "if it belongs to gradsum, start it with --keys DIR"
_CLOSED: Final = (
    ENDED,
    "the peer may have exited or only probed the port; if it has no keys, start it with --keys DIR",
)
"""A peer without keys may close the connection before its greeting is read."""


class Handshakes:
    """Logs connections to a ROUTER that fail before they reach the authenticator.

    These come from peers with no keys or with another service's. ZeroMQ reports only the local end,
    so the peer's address is read on accept. One I/O thread produces the events, so a failed
    handshake is directly followed by its own disconnect.
    """

    def __init__(self, authenticator: Authenticator) -> None:
        self._authenticator = authenticator
        self._hosts: dict[int, str] = {}  # by descriptor
        self._failed: tuple[str, str] | None = None

    def record_event(self, event: Mapping[str, Any]) -> None:
        """Process a socket monitor event. Events must be passed in order."""
        kind, value = event["event"], int(event["value"])
        if kind == zmq.EVENT_ACCEPTED:
            self._hosts[value] = _host_of(value)
        elif kind == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
            mismatch = value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH
            self._failed = _NONE if mismatch else _FOREIGN
        elif kind == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
            self._failed = _CLOSED
        elif kind == zmq.EVENT_DISCONNECTED:
            host, failed = self._hosts.pop(value, ""), self._failed
            self._failed = None
            if failed is not None:
                self._authenticator.record_rejection(host, *failed)


def _host_of(descriptor: int) -> str:
    """Return the remote IP address of a connection, or "" if it has closed."""
    try:
        with borrow_socket(descriptor) as connection:
            return str(connection.getpeername()[0]).removeprefix("::ffff:")
    except OSError, IndexError:
        return ""


class Disconnects:
    """Reports the peers that disconnect from a ROUTER.

    ``descriptor`` (edge-triggered) and the ``monitor`` socket become readable when events are
    pending.
    """

    def __init__(
        self,
        router: Socket,
        authenticator: Authenticator | None = None,
        accepted: Callable[[int], None] | None = None,
    ) -> None:
        """Start monitoring the ZeroMQ socket ``router`` for disconnects.

        ``authenticator`` logs failed handshakes, and ``accepted`` is called with the file
        descriptor of each new connection.
        """
        self._accepted = accepted
        self._router = router
        self._handshakes = None if authenticator is None else Handshakes(authenticator)
        self.monitor = router.get_monitor_socket(
            zmq.EVENT_DISCONNECTED
            | (0 if authenticator is None else EVENTS)
            | (0 if accepted is None else zmq.EVENT_ACCEPTED)
        )
        self._fds: dict[int, list[bytes]] = {}
        self._peers: dict[bytes, tuple[int, float]] = {}  # descriptor, and ``keep_open``'s time
        self._closed: OrderedDict[bytes, None] = OrderedDict()
        self._unreported: list[bytes] = []

    @property
    def descriptor(self) -> int:
        """The file descriptor to poll for disconnects.

        Call ``take`` when it is readable, and after each receive.
        """
        return int(self.monitor.getsockopt(zmq.FD))

    def note(self, descriptor: int, peer: bytes) -> None:
        """Associate ``peer`` with the connection on which one of its messages has arrived."""
        if peer in self._peers or peer in self._closed:
            return
        self.read_events()
        self._peers[peer] = descriptor, 0.0
        self._fds.setdefault(descriptor, []).append(peer)

    def keep_open(self, peer: bytes, seconds: float) -> None:
        """Let a peer's connection outlast a silence of ``seconds``.

        Within that time it closes only if the peer's machine says so.
        """
        if peer not in self._peers or self._peers[peer][1] == seconds:
            return
        descriptor, _ = self._peers[peer]
        self._peers[peer] = descriptor, seconds
        timeout = to_milliseconds(2 * seconds)
        with suppress(OSError), borrow_socket(descriptor) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout)

    def take(self) -> list[bytes]:
        """Return the routing ids whose connections have closed since the last call."""
        self.read_events()
        closed, self._unreported = self._unreported, []
        return closed

    def close(self) -> None:
        """Stop monitoring the ROUTER and close the monitor socket."""
        self._router.disable_monitor()
        self.monitor.close(0)

    def read_events(self) -> None:
        """Process the pending events of the monitor."""
        while int(self.monitor.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
            kind, value = _EVENT.unpack(self.monitor.recv_multipart(zmq.NOBLOCK)[0])
            event = {"event": kind, "value": value}
            if self._handshakes is not None:
                self._handshakes.record_event(event)
            if self._accepted is not None and kind == zmq.EVENT_ACCEPTED:
                self._accepted(value)
            if kind != zmq.EVENT_DISCONNECTED:
                continue
            for peer in self._fds.pop(value, ()):
                del self._peers[peer]
                self._remember(peer)
                self._unreported.append(peer)

    def _remember(self, peer: bytes) -> None:
        """Remember a closed connection, so that its queued messages do not make it look open
        again."""
        self._closed[peer] = None
        if len(self._closed) > _REMEMBERED:
            self._closed.popitem(last=False)

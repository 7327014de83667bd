"""Sockets that deliver in order or fail (C1).

A message has a head and an optional body. Sending never blocks and never drops silently.
"""

from __future__ import annotations

import itertools
from typing import Any, Final

import zmq

from gradsum.proto.address import Address
from gradsum.proto.sealing import KeyState
from gradsum.proto.transport.poller import Mode, Poller, Received
from gradsum.proto.transport.sockets import Socket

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
        mode = Mode.ORDERED | Mode.FRAMES if frames else Mode.ORDERED
        if address is None:
            mode |= Mode.ROUTED
        poller.register(socket, monitor=self._monitor, mode=mode)

    def send(self, head: bytes, body: memoryview | None = None, route: bytes = b"") -> bool:
        """Queue a message for sending, without copying its body if that is large.

        Return False if the connection is known to be closed, or its queue is full.
        """
        return self._poller.send(self.socket, route, head, body) and not self._broken

    def send_and_keep(self, head: bytes, body: Any, route: bytes = b"") -> Any:
        """Queue a message whose body the poller has yet to seal. See ``Poller.send_and_keep``."""
        return self._poller.send_and_keep(self.socket, route, head, body)

    def receive(self) -> list[Received]:
        """Return a batch of the messages that have arrived."""
        return self._poller.receive(self.socket)

    def expect(self, state: KeyState, route: bytes = b"") -> None:
        """Allow the next batch to be decrypted on arrival, continuing from ``state``."""
        self._poller.expect(self.socket, state, route)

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

    def close(self, linger_ms: int = 0) -> None:
        """Close the socket. Messages that are not sent within ``linger_ms`` are discarded."""
        self.closed = True
        self._poller.unregister(self.socket)
        if self._monitor is not None:
            self.socket.disable_monitor()  # first: an event without a reader blocks the I/O thread
            self._monitor.close(0)
        self.socket.close(linger_ms)

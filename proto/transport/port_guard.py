"""PortGuard: closes the TCP connections of a port that belong to no known peer.

ZeroMQ buffers a handshake command up to the socket's message limit before it authenticates the
sender, puts no limit on the parts of a message, and cannot close one connection of a ROUTER. So the
guard reads the kernel's byte count of each untrusted connection, and shuts it down by descriptor.
ZeroMQ may close and reuse a descriptor at any time: the guard works on a duplicate, and identifies
a connection by its two addresses.
"""

from __future__ import annotations

import logging
import math
import os
import socket
import struct
from collections.abc import Hashable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from gradsum.log import RateLimited
from gradsum.proto.transport.descriptors import borrow_socket

HANDSHAKE_BYTES: Final = 16 << 10  # that an untrusted connection may send
TIMEOUT: Final = 10.0  # seconds for which it may stay open, by default
INTERVAL: Final = 0.01  # seconds between checks
INTERVAL_EACH: Final = 0.0001  # extra seconds per connection, which bounds the CPU time

_BYTES_RECEIVED: Final = struct.Struct("=128xQ")  # in Linux's struct tcp_info
log = logging.getLogger("gradsum.security")

Ends = tuple[Any, Any]
"""Local and remote address of a connection."""


class PortGuard:
    """Limits the bytes and lifetime of unauthenticated connections. Not thread-safe.

    ``addresses`` holds the guarded listeners, ``limit`` is the bytes that such a connection may
    send, ``timeout`` its lifetime in seconds, and ``due`` is when to call ``check``.
    """

    def __init__(self, limit: int = HANDSHAKE_BYTES, timeout: float = TIMEOUT) -> None:
        self._limit, self.timeout = limit, timeout
        self.addresses: set[tuple[str, int]] = set()
        self.due = math.inf
        self._watched: dict[int, tuple[Ends, float, float]] = {}  # with deadline and bytes
        self._trusted: dict[Hashable, dict[Ends, int]] = {}  # descriptors, by owner
        self._limited = RateLimited(log, 60.0)
        self._null = os.open(os.devnull, os.O_RDONLY)
        self._reserved = os.dup(self._null)  # so that it works at the limit of open files

    def watch(self, descriptor: int, now: float) -> None:
        """Limit the bytes and the lifetime of a connection that has been accepted."""
        ends = self._identify(descriptor)
        if ends is not None and not any(ends in each for each in self._trusted.values()):
            self._watched[descriptor] = ends, now + self.timeout, self._limit
            self.due = min(self.due, now + INTERVAL)

    def trust(self, owner: Hashable, descriptor: int) -> None:
        """Exempt an authenticated connection from the limits until ``owner`` is released."""
        if (ends := self._identify(descriptor)) is not None:
            self._trusted.setdefault(owner, {})[ends] = descriptor
            self.exempt(descriptor)

    def exempt(self, descriptor: int) -> None:
        """Lift the limits of a connection that has been passed to ``watch``."""
        self._watched.pop(descriptor, None)

    def release(self, owner: Hashable, now: float, delay: float | None = None) -> None:
        """Schedule the connections of ``owner`` to be closed in ``delay`` or ``TIMEOUT`` seconds.

        The delay lets the peer read its last messages.
        """
        deadline = now + (TIMEOUT if delay is None else delay)
        for ends, descriptor in self._trusted.pop(owner, {}).items():
            if self._identify(descriptor) == ends:  # else another connection has the descriptor
                self._watched[descriptor] = ends, deadline, math.inf
                self.due = min(self.due, now + INTERVAL)

    def discount_pause(self, seconds: float) -> None:
        """Extend the lifetimes by the seconds for which no proof could be read."""
        for descriptor, (ends, deadline, limit) in self._watched.items():
            self._watched[descriptor] = ends, deadline + seconds, limit

    def check(self, now: float) -> None:
        """Close the connections that have exceeded a limit, and forget the closed ones."""
        watched, self._watched = self._watched, {}
        for descriptor, (ends, deadline, limit) in watched.items():
            with suppress(OSError), self._duplicate(descriptor) as connection:
                if _read_ends(connection) != ends:
                    continue
                info = connection.getsockopt(socket.SOL_TCP, socket.TCP_INFO, _BYTES_RECEIVED.size)
                (received,) = _BYTES_RECEIVED.unpack(info.ljust(_BYTES_RECEIVED.size, b"\0"))
                if received <= limit and now < deadline:
                    self._watched[descriptor] = watched[descriptor]
                    continue
                connection.shutdown(socket.SHUT_RDWR)
                if received > limit:
                    text = "closed a connection from %s, which sent %d bytes before authentication"
                    self._limited.log(logging.WARNING, "flood", text, ends[1][0], received)
        count = len(self._watched)
        self.due = now + INTERVAL + count * INTERVAL_EACH if count else math.inf

    def _identify(self, descriptor: int) -> Ends | None:
        """Return a connection's local and remote addresses, or None if its port is not guarded."""
        with suppress(OSError), self._duplicate(descriptor) as connection:
            if (ends := _read_ends(connection))[0] in self.addresses:
                return ends
        return None

    @contextmanager
    def _duplicate(self, descriptor: int) -> Iterator[socket.socket]:
        os.dup2(descriptor, self._reserved, inheritable=False)
        try:
            with borrow_socket(self._reserved) as connection:
                yield connection
        finally:
            os.dup2(self._null, self._reserved, inheritable=False)

    def close(self) -> None:
        """Close the guard's own descriptors."""
        os.close(self._reserved)
        os.close(self._null)


def _read_ends(connection: socket.socket) -> Ends:
    return connection.getsockname()[:2], connection.getpeername()[:2]

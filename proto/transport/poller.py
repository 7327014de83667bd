"""An epoll-based poller whose cost does not grow with the number of idle ZeroMQ sockets.

``zmq.Poller`` queries every socket before and after it sleeps, at two system calls each. epoll
watches all their descriptors at once, but a descriptor only signals a state change, and sending on
the socket also clears that signal. So ``poll`` queries the sockets that signaled and those that
were used since the last call.

The poller also moves the messages of pipes, so that pump.py can do all of it in one native call.
It calls pyzmq's compiled methods directly, since their Python wrappers cost as much as they do.
"""

from __future__ import annotations

import enum
import operator
import os
import select
import threading
from collections.abc import Callable
from functools import cache
from typing import Any, Final

import zmq
import zmq.backend

from gradsum.proto import ciphers, kernels
from gradsum.proto.sealing import KeyState
from gradsum.proto.transport.sockets import MORE, NOW, read_descriptor

LATEST: Final = 1_000  # maximum timeout of ``poll`` in ms
IDLE: Final = 10  # ms without any event after which the next ``poll`` asks all sockets
BATCH: Final = 32  # messages taken from one socket before the others have their turn
BATCH_BYTES: Final = 1 << 20  # the same limit in bytes

_EVENTS: Final = int(zmq.EVENTS)
_IN: Final = int(zmq.POLLIN)
_send: Final[Any] = zmq.backend.Socket.send
_recv: Final[Any] = zmq.backend.Socket.recv

Received = tuple[bytes, bytes, memoryview | None]
"""Routing id (empty on a DEALER), head and body. The head is empty if there were further parts."""

# cffi builds a function's type on first use, without a lock. If a garbage collection in the middle
# of that lets another thread build the same type, cffi aborts the process.
cffi_lock: Final = threading.Lock()


@cache
def _prepare_aegis() -> None:
    """Call the two functions of ``aeg`` once, so that cffi builds their types under the lock."""
    aegis = ciphers.load_aegis()
    zeros = bytes(ciphers.KEY_BYTES)
    with cffi_lock:
        aegis.decrypt(zeros, zeros, aegis.encrypt(zeros, zeros, b""))


class Mode(enum.Flag):
    """The kind of messages on a socket that a poller sends and receives. pump.h has the values."""

    LOSSY = 0  # the protocol retries what cannot be sent
    ROUTED = 2  # each message begins with a routing id
    ORDERED = 4  # no message may follow one that was not sent (C1)
    FRAMES = 8  # the heads are those of data frames


class Poller:
    """Waits for sockets and file descriptors to become readable.

    After using a socket directly, add it to ``used`` so that the next ``poll`` checks it.

    Attributes:
        defer_writes: Calls a function with arguments. The copies and divisions that it asks of the
            C kernels may be left to the next ``poll``, before any later message is sent.
        gil_wait: Seconds that the last ``poll`` waited for the GIL, or 0 if that is unknown.
        threads: The payload threads that work for it.
        refused: The socket and route of each deferred message that a ROUTER could not send. The
            caller empties it.
    """

    defer_writes: Callable[..., Any] = operator.call
    gil_wait = 0.0
    threads = 0

    def __init__(self, *wakers: int) -> None:
        """Create a poller that reports and resets the eventfds ``wakers``."""
        self._wakers = wakers
        self._routed: set[Any] = set()
        self._heads: dict[Any, dict[bytes, zmq.Frame]] = {}  # of the last messages without a body
        self._epoll = select.epoll()
        self._sources: dict[int, Any] = {}
        self._monitors: dict[Any, int] = {}  # descriptor of the monitor, by socket
        self.used: set[Any] = set()
        self.refused: list[tuple[Any, bytes]] = []
        for source in wakers:
            self.register(source)

    def start_threads(self, threads: int) -> None:
        """Start payload threads, if this poller supports them and has none."""

    def register(self, source: Any, *, monitor: Any = None, mode: Mode | None = None) -> None:
        """Watch a ZeroMQ socket or a file descriptor.

        The socket is also reported when its ``monitor`` signals, until the caller reads the
        monitor's EVENTS. With ``mode``, use ``send`` and ``receive`` for its messages.
        """
        if mode is not None and Mode.ROUTED in mode:
            self._routed.add(source)
        if monitor is not None:
            number = self._monitors[source] = int(monitor.getsockopt(zmq.FD))
            self._sources[number] = source
            self._epoll.register(number, select.EPOLLIN)
        if isinstance(source, int):
            number = source
        else:
            number = int(source.getsockopt(zmq.FD))
            self.used.add(source)  # messages that arrived earlier do not signal again
        self._sources[number] = source
        self._epoll.register(number, select.EPOLLIN)

    def unregister(self, socket: Any) -> None:
        """Stop watching a socket, which must still be open."""
        for number in (int(socket.getsockopt(zmq.FD)), self._monitors.pop(socket, -1)):
            if self._sources.pop(number, None) is not None:
                self._epoll.unregister(number)
        self._heads.pop(socket, None)
        self.used.discard(socket)

    def __len__(self) -> int:
        return len(self._sources) - len(self._monitors)

    def send(self, socket: Any, route: bytes, head: bytes, body: memoryview | None) -> bool:
        """Queue a message without copying a large body. Return False if that is known to fail."""
        self.used.add(socket)
        try:
            if route:
                _send(socket, route, MORE)
            if body is None:
                _send(socket, head, NOW)
            else:
                _send(socket, head, MORE)
                body = memoryview(body)  # a condensed one is only a buffer
                owner: Any = body.obj  # ZeroMQ shares a frame of its own by a reference count
                whole = type(owner) is zmq.Frame and len(owner) == body.nbytes
                _send(socket, owner if whole else body, NOW, False)
                if kernels.native is not None:
                    kernels.native.note_send()
        except zmq.ZMQError:
            return False
        return True

    def send_and_keep(self, socket: Any, route: bytes, head: bytes, body: Any) -> Any:
        """Queue a message, and return a buffer that holds the body as sent after ``flush``.

        It shares its memory with ZeroMQ, and is also filled if the connection has failed.
        """
        self.send(socket, route, head, body)
        return body

    def has_failed(self, socket: Any) -> bool:
        """Return whether a message that ``send`` has accepted could not be sent later."""
        return False

    def receive(self, socket: Any) -> list[Received]:
        """Return a batch of the messages that have arrived on a socket that ``poll`` reported."""
        nbytes, is_routed = 0, socket in self._routed
        messages: list[Received] = []
        heads: dict[bytes, zmq.Frame] = {}
        try:
            while len(messages) < BATCH and nbytes < BATCH_BYTES:
                route = _recv(socket, NOW) if is_routed else b""
                part = _recv(socket, NOW, False)
                head, body = part.bytes, None
                if part.more:
                    part = _recv(socket, NOW, False)
                    body = memoryview(part)
                    while part.more:
                        head, part = b"", _recv(socket, NOW, False)
                else:
                    heads[route] = part
                nbytes += len(part)
                messages.append((route, head, body))
        except zmq.Again:
            self.used.discard(socket)
        self._heads[socket] = heads
        return messages

    def find_descriptor(self, socket: Any, route: bytes) -> int:
        """Return the connection on which a message without a body arrived in the last batch."""
        return read_descriptor(self._heads[socket][route])

    def create_sealer(self, cipher: str) -> ciphers.Sealer:
        """Return a Sealer for messages that this poller sends or receives."""
        if cipher == ciphers.AEGIS:
            _prepare_aegis()
        return ciphers.create_sealer(cipher)

    def expect(self, socket: Any, state: KeyState, route: bytes = b"") -> None:
        """Allow a connection's next batch to be decrypted on arrival, within the key's budget."""

    def finish_writes(self) -> bool:
        """Do the deferred writes if they cost less than a turn. Return whether none remains."""
        return True

    def flush(self) -> None:
        """Do the work that was left to the next ``poll``."""

    def take(self, socket: Any) -> list[zmq.Frame] | None:
        """Return the frames of the socket's next message, or None if there is none."""
        try:
            frame = socket.recv(NOW, copy=False)
        except zmq.Again:
            self.used.discard(socket)
            return None
        frames = [frame]
        while frame.more:
            frame = socket.recv(NOW, copy=False)
            frames.append(frame)
        return frames

    def poll(
        self, timeout: int, batch_end: float = 0.0, priority: int = 0, frames: int = BATCH
    ) -> set[Any]:
        """Wait up to ``timeout`` milliseconds and return the readable sockets and descriptors.

        May return an empty set early. It may also collect up to ``frames`` data frames until
        ``batch_end``, in monotonic seconds, unless one is more urgent than ``priority``.
        """
        asked, self.used = self.used, set()
        for socket in asked:
            if socket.get(_EVENTS) & _IN:
                self.used.add(socket)
        news = self._epoll.poll(
            0 if self.used else min(timeout, LATEST) / 1000, len(self._sources) + 1
        )
        ready = set()
        for number, _ in news:
            source = self._sources[number]
            if type(source) is int:
                ready.add(source)
                if source in self._wakers:
                    os.eventfd_read(source)
            elif source in self._monitors or source.get(_EVENTS) & _IN:
                self.used.add(source)
        ready |= self.used
        if not news and not ready and timeout >= IDLE:  # a sender may not have updated ``used``
            self.used = {source for source in self._sources.values() if not isinstance(source, int)}
        return ready

    def close(self) -> None:
        """Close the epoll descriptor. The sockets stay open."""
        self._epoll.close()

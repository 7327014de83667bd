"""An epoll-based poller whose cost does not grow with the number of idle ZeroMQ sockets.

``zmq.Poller`` queries every socket before and after it sleeps, at two system calls each. epoll
watches all their descriptors at once, but a descriptor only signals a state change, and sending on
the socket also clears that signal. So ``poll`` queries the sockets that signaled and those that
were used since the last call.
"""

from __future__ import annotations

import select
from typing import Any, Final

import zmq

from gradsum.proto.transport.sockets import NOW

LATEST: Final = 1_000  # maximum timeout of ``poll`` in ms
IDLE: Final = 10  # ms without any event after which the next ``poll`` asks all sockets

_EVENTS: Final = int(zmq.EVENTS)
_IN: Final = int(zmq.POLLIN)


class Poller:
    """Waits for sockets and file descriptors to become readable.

    After sending on a socket, add it to ``used`` so that the next ``poll`` checks it.
    """

    def __init__(self, *watched: Any) -> None:
        self._epoll = select.epoll()
        self._sources: dict[int, Any] = {}
        self._monitors: dict[Any, int] = {}  # descriptor of the monitor, by socket
        self.used: set[Any] = set()
        for source in watched:
            self.register(source)

    def register(self, source: Any, *, monitor: Any = None) -> None:
        """Watch a ZeroMQ socket or a file descriptor.

        The socket is also reported when its ``monitor`` signals, until the caller reads the
        monitor's EVENTS.
        """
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
        self.used.discard(socket)

    def __len__(self) -> int:
        return len(self._sources) - len(self._monitors)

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

    def poll(self, timeout: int) -> set[Any]:
        """Wait up to ``timeout`` milliseconds and return the readable sockets and descriptors.

        May return an empty set early.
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
            elif source in self._monitors or source.get(_EVENTS) & _IN:
                self.used.add(source)
        ready |= self.used
        if not news and not ready and timeout >= IDLE:  # a sender may not have updated ``used``
            self.used = {source for source in self._sources.values() if not isinstance(source, int)}
        return ready

    def close(self) -> None:
        """Close the epoll descriptor. The sockets stay open."""
        self._epoll.close()

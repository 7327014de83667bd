"""Poller: waits for sockets and descriptors, with a few system calls however many there are.

``zmq.Poller`` asks every socket before and after it sleeps, at two system calls each. The kernel
can watch the descriptors of all sockets at once, but these only tell that there is news; whether
that is a message has to be asked. Sending takes in a socket's news, too. So ``poll`` asks the
sockets with news, and those that were used since the last call.
"""

from __future__ import annotations

import select
from typing import Any, Final

import zmq

from gradsum.proto.transport.sockets import NOW

LATEST: Final = 1_000  # ms after which ``poll`` returns
IDLE: Final = 10  # ms without any event after which the next ``poll`` asks all sockets

_EVENTS: Final = int(zmq.EVENTS)
_IN: Final = int(zmq.POLLIN)


class Poller:
    """The sockets and descriptors that one thread reads. used: sockets to ask at the next ``poll``;
    who sends on one adds it."""

    def __init__(self, *watched: Any) -> None:
        self._epoll = select.epoll()
        self._sources: dict[int, Any] = {}
        self._monitors: dict[Any, int] = {}  # descriptor of the monitor, by socket
        self.used: set[Any] = set()
        for source in watched:
            self.register(source)

    def register(self, source: Any, *, monitor: Any = None) -> None:
        """Watch a ZeroMQ socket, or a descriptor. monitor: also report the socket when this one
        has news, until the caller has read the monitor's EVENTS."""
        if monitor is not None:
            number = self._monitors[source] = int(monitor.getsockopt(zmq.FD))
            self._sources[number] = source
            self._epoll.register(number, select.EPOLLIN)
        if isinstance(source, int):
            number = source
        else:
            number = int(source.getsockopt(zmq.FD))
            self.used.add(source)  # what has arrived before is no news any more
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
        """The frames of the socket's next message, or None if there is none."""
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
        """Return the readable ones after at most ``timeout`` milliseconds. It may return early
        with none."""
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
        """Free the descriptor; sockets stay open."""
        self._epoll.close()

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

LATEST: Final = 1_000
"""Milliseconds after which ``poll`` returns, and all sockets are asked at the next one."""

_EVENTS: Final = int(zmq.EVENTS)
_IN: Final = int(zmq.POLLIN)


class Poller:
    """The sockets and descriptors that one thread reads. used: sockets to ask at the next ``poll``;
    who sends on one adds it."""

    __slots__ = ("_epoll", "_waits", "used")

    def __init__(self, *watched: Any) -> None:
        self._epoll = select.epoll()
        self._waits: dict[int, Any] = {}
        self.used: set[Any] = set()
        for waits in watched:
            self.register(waits)

    def register(self, waits: Any) -> None:
        """Watch a ZeroMQ socket, or a descriptor."""
        if isinstance(waits, int):
            number = waits
        else:
            number = int(waits.getsockopt(zmq.FD))
            self.used.add(waits)  # what has arrived before is no news any more
        self._waits[number] = waits
        self._epoll.register(number, select.EPOLLIN)

    def unregister(self, socket: Any) -> None:
        """Stop watching a socket, which must still be open."""
        number = int(socket.getsockopt(zmq.FD))
        if self._waits.pop(number, None) is not None:
            self._epoll.unregister(number)
        self.used.discard(socket)

    def __len__(self) -> int:
        return len(self._waits)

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
        """Those that can be read, after at most ``timeout`` milliseconds. It may return early with
        none."""
        ready = _readable(self.used)
        news = {
            self._waits[number]
            for number, _ in self._epoll.poll(0 if ready else min(timeout, LATEST) / 1000)
        }
        descriptors = {waits for waits in news if isinstance(waits, int)}
        ready |= _readable(news - descriptors - ready)
        self.used = set(ready)
        if not news and not ready and timeout:  # a sender may not have added its socket to ``used``
            self.used = {waits for waits in self._waits.values() if not isinstance(waits, int)}
        return ready | descriptors

    def close(self) -> None:
        """Free the descriptor; sockets stay open."""
        self._epoll.close()


def _readable(sockets: set[Any]) -> set[Any]:
    return {socket for socket in sockets if socket.getsockopt(_EVENTS) & _IN}

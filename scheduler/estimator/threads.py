"""The thread of a simulated member that sends and receives frames, each of which takes it a time.

Arriving frames are handled in order.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf

from gradsum.scheduler.estimator.clock import Event, VirtualClock
from gradsum.scheduler.estimator.costs import Cost

Traffic = tuple[float, float]
"""A number of real frames, and the bytes of them that pass through sockets."""


class Cores:
    """Cores or threads that share their work evenly, in order of arrival."""

    def __init__(self, count: float) -> None:
        self._count = count
        self._free = 0.0

    def reserve(self, now: float, seconds: float) -> float:
        """Queue ``seconds`` of processor time and return when that work is done."""
        self._free = max(self._free, now) + seconds / self._count
        return self._free


class BatchingThread:
    """A thread that handles all frames that have arrived before it sends any."""

    def __init__(
        self,
        clock: VirtualClock,
        cost: Cost,
        adds: float = inf,
        pools: Sequence[tuple[Cores, Cost, float]] = (),
    ) -> None:
        """cost: of this thread. adds: bytes/s that it adds to a sum. pools: the I/O threads and
        cores that its frames also wait for, each with its own ``cost`` and ``adds``."""
        self._pools = pools
        self._clock = clock
        self._cost = cost
        self._adds = adds
        self._senders: list[Callable[[], Traffic | None]] = []
        self._free = 0.0
        self._planned = False

    def serve(self, send: Callable[[], Traffic | None]) -> None:
        """Send the frames of one more queue: ``send()`` sends a frame and returns the traffic
        that it stands for, or None."""
        self._senders.append(send)

    def take(self, traffic: Traffic, event: Event, added: float = 0.0) -> None:
        """Frames have arrived, ``added`` bytes of which are to be added: run ``event`` when the
        thread has done that."""
        self._charge(traffic, added)
        self._clock.at(self._free, event)

    def pump(self) -> None:
        """Send all frames that may be sent, as soon as the thread is free."""
        if self._planned:
            return
        while self._free <= self._clock.now:
            traffic = self._senders[0]()
            if traffic is None:
                return
            self._charge(traffic)
        self._planned = True
        self._clock.at(self._free, self._resume)

    def _charge(self, traffic: Traffic, added: float = 0.0) -> None:
        now = self._clock.now
        self._free = max(self._free, now) + self._cost.seconds(*traffic) + added / self._adds
        for pool, cost, adds in self._pools:
            self._free = max(self._free, pool.reserve(now, cost.seconds(*traffic) + added / adds))

    def _resume(self) -> None:
        self._planned = False
        self.pump()


class EagerThread(BatchingThread):
    """A thread that sends what it may after each frame that it has handled.

    Servers do. It matters where several workers of a machine keep one busy for as long as they have
    gradients: no sum would leave before the last of them.
    """

    def pump(self) -> None:
        """Send all frames that may be sent; those that have arrived wait for it."""
        for send in self._senders:
            while traffic := send():
                self._charge(traffic)

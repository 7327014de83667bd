"""Simulated threads that spend CPU time on each frame. Frames are handled in arrival order."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf

from gradsum.scheduler.estimator.clock import Event, VirtualClock
from gradsum.scheduler.estimator.costs import Cost

Traffic = tuple[float, float]
"""A number of real frames, and the bytes of them that pass through sockets."""


class Cores:
    """A pool of simulated cores or threads that share work evenly, in FIFO order."""

    def __init__(self, count: float) -> None:
        self._count = count
        self._free = 0.0

    def reserve(self, now: float, seconds: float) -> float:
        """Queue ``seconds`` of simulated CPU work and return the simulated time at which it
        ends.
        """
        self._free = max(self._free, now) + seconds / self._count
        return self._free


class BatchingThread:
    """A simulated thread that handles all received frames before it sends any."""

    def __init__(
        self,
        clock: VirtualClock,
        cost: Cost,
        adds: float = inf,
        pools: Sequence[tuple[Cores, Cost, float]] = (),
    ) -> None:
        """Create an idle simulated thread.

        Args:
            clock: The simulation's clock.
            cost: This thread's CPU cost per frame and byte.
            adds: Its summation throughput in bytes/s.
            pools: The I/O threads and cores that frames also occupy, each with its ``cost`` and
                ``adds``.
        """
        self._pools = pools
        self._clock = clock
        self._cost = cost
        self._adds = adds
        self._senders: list[Callable[[], Traffic | None]] = []
        self._free = 0.0
        self._planned = False

    def serve(self, send: Callable[[], Traffic | None]) -> None:
        """Register a source of outgoing frames with this simulated thread.

        ``send()`` sends one frame and returns its (frames, bytes), or None if it cannot send.
        """
        self._senders.append(send)

    def take(self, traffic: Traffic, event: Event, added: float = 0.0) -> None:
        """Simulate the CPU time to receive ``traffic`` and sum ``added`` bytes, then call
        ``event``.
        """
        self._charge(traffic, added)
        self._clock.at(self._free, event)

    def pump(self) -> None:
        """Send all frames that flow control allows, as soon as the simulated thread is free."""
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
    """A simulated thread that sends after each received frame, as servers do.

    This matters when several local workers keep a server busy: otherwise no sum would be sent
    before their last gradient.
    """

    def pump(self) -> None:
        """Send all simulated frames that flow control allows, before handling received ones."""
        for send in self._senders:
            while traffic := send():
                self._charge(traffic)

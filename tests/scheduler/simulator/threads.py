"""Simulated threads that spend CPU time on each frame. Frames are handled in arrival order."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from tests.scheduler.simulator.clock import VirtualClock
from tests.scheduler.simulator.costs import Cost

Traffic = tuple[float, float, float]
"""A number of real frames, their bytes that pass through sockets, and those left uncondensed."""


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


class SimulatedThread:
    """A simulated thread that sends and receives frames.

    Attributes:
        worked: The seconds of its own work so far.
    """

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
        self.worked = 0.0
        self._pools = pools
        self._clock = clock
        self._cost = cost
        self._adds = adds
        self._free = 0.0

    def charge(self, traffic: Traffic, added: float = 0.0) -> float:
        """Queue the work for ``traffic`` and for summing ``added`` bytes; return when it ends."""
        now = self._clock.now
        moving = self._cost.seconds(*traffic)
        adding = added / self._adds
        self.worked += moving + adding
        self._free = max(self._free, now) + moving + adding
        for pool, cost, adds in self._pools:
            self._free = max(self._free, pool.reserve(now, cost.seconds(*traffic) + added / adds))
        return self._free

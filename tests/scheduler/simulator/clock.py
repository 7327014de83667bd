"""Virtual clock: a queue of events in time order.

Events at the same time run in the order in which they were scheduled, so a simulation is
deterministic.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable

Event = Callable[[], None]


class Deadlock(Exception):
    """Raised if the simulation runs out of events before the job finishes; always a bug."""


class VirtualClock:
    """The event queue of a simulation. ``now`` is the simulated time in seconds."""

    def __init__(self) -> None:
        self.now = 0.0
        self._count = 0
        self._events: list[tuple[float, int, Event]] = []

    def at(self, when: float, event: Event) -> None:
        """Schedule a callback at a simulated time in seconds. A time in the past means now."""
        self._count += 1
        heapq.heappush(self._events, (max(when, self.now), self._count, event))

    def run(self, done: Callable[[], bool]) -> None:
        """Run the simulation until ``done()`` is true.

        Raise Deadlock if its events run out first.
        """
        while not done():
            if not self._events:
                raise Deadlock(f"the simulation ran out of events after {self.now:.6f} s")
            self.now, _, event = heapq.heappop(self._events)
            event()

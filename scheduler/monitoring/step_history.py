"""Recent step times and waiting times, for the chart on the live page."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from statistics import median
from typing import Any, Final, NamedTuple

SAMPLE_INTERVAL: Final = 1.0  # seconds between points
MAX_POINTS: Final = 300  # points


class WorkerTiming(NamedTuple):
    """A worker's recent step time and cumulative waiting time, as received at time ``heard``."""

    rank: int
    step: int
    step_time: float
    waited: float | None
    heard: float


class Point(NamedTuple):
    """One point of the step time chart.

    ``time`` is Unix time, ``usual`` and ``slowest`` are the median and maximum step time of the
    workers, and ``waiting`` is the fraction of time spent waiting for sums (None if unknown).
    """

    time: float
    step: int
    usual: float
    slowest: float
    waiting: float | None


class StepHistory:
    """A bounded time series of a job's step times, oldest first."""

    def __init__(self) -> None:
        self.points: deque[Point] = deque(maxlen=MAX_POINTS)
        self._before: dict[int, WorkerTiming] = {}

    def add_sample(self, workers: Iterable[WorkerTiming], time: float) -> None:
        """Append a point to the series, unless no worker has reported a step time."""
        paces = [pace for pace in workers if pace.step_time > 0]
        before, self._before = self._before, {pace.rank: pace for pace in paces}
        if not paces:
            return
        pairs = [(before[pace.rank], pace) for pace in paces if pace.rank in before]
        parts = [
            (now.waited - last.waited) / (now.heard - last.heard)
            for last, now in pairs
            if now.waited is not None and last.waited is not None
            if now.heard > last.heard and now.waited >= last.waited
        ]
        times = [pace.step_time for pace in paces]
        waiting = min(sum(parts) / len(parts), 1.0) if parts else None
        step = max(pace.step for pace in paces)
        self.points.append(Point(time, step, median(times), max(times), waiting))

    def snapshot(self) -> list[tuple[Any, ...]]:
        """Return the points as JSON-serializable tuples."""
        return [tuple(point) for point in self.points]

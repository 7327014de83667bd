"""StepHistory: how long steps took lately, and how much of that was waiting. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from statistics import median
from typing import Any, Final, NamedTuple

EVERY: Final = 1.0  # s between two points
KEPT: Final = 300  # points


class Pace(NamedTuple):
    """What one worker has told: the duration of its last steps, and its time of waiting until it
    was last heard."""

    rank: int
    step: int
    step_time: float
    waited: float
    heard: float


class Point(NamedTuple):
    """One moment. time: in seconds since 1970; usual, slowest: step times of the workers; waiting:
    the part of their time, None while that is unknown."""

    time: float
    step: int
    usual: float
    slowest: float
    waiting: float | None


class StepHistory:
    """The latest points, the newest last."""

    __slots__ = ("_before", "points")

    def __init__(self) -> None:
        self.points: deque[Point] = deque(maxlen=KEPT)
        self._before: dict[int, Pace] = {}

    def take(self, workers: Iterable[Pace], time: float) -> None:
        """Add a point, if any worker has made steps."""
        paces = [pace for pace in workers if pace.step_time > 0]
        before, self._before = self._before, {pace.rank: pace for pace in paces}
        if not paces:
            return
        pairs = [(before[pace.rank], pace) for pace in paces if pace.rank in before]
        parts = [
            (now.waited - last.waited) / (now.heard - last.heard)
            for last, now in pairs
            if now.heard > last.heard and now.waited >= last.waited
        ]
        times = [pace.step_time for pace in paces]
        waiting = min(sum(parts) / len(parts), 1.0) if parts else None
        step = max(pace.step for pace in paces)
        self.points.append(Point(time, step, median(times), max(times), waiting))

    def picture(self) -> list[tuple[Any, ...]]:
        """The points as JSON shows them."""
        return [tuple(point) for point in self.points]

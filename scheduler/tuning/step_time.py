"""Step times, computed from the fence points that workers report.

- Each heartbeat carries the number of the worker's last fence point and its time by the worker's
  own clock. Two such pairs give the exact mean step time, however late they arrive.
- A sample is complete when every rank has made a step. The slowest rank's mean counts.
- Steps before ``after`` do not count: they ran under another plan, or waited at a fence.
"""

from __future__ import annotations

from collections.abc import Mapping

from gradsum.scheduler.tuning.tuner import StepsMeasured

Passed = tuple[int, float]
"""A step number and the time at which the worker reached it."""


class StepTimes:
    """Measures the job's step time from the step numbers and timestamps in heartbeats."""

    def __init__(self) -> None:
        self._after = 1  # the first step sets up connections, memory and the order
        self._since: dict[int, Passed] = {}

    def reset(self, after: int) -> None:
        """Restart the step time measurement, ignoring training steps before step number
        ``after``.
        """
        self._after = after
        self._since.clear()

    def take(self, passed: Mapping[int, Passed | None]) -> StepsMeasured | None:
        """Return the slowest rank's mean step time since the last sample, in seconds.

        Returns None until every rank has completed another step.
        """
        self._since = {rank: since for rank, since in self._since.items() if rank in passed}
        for rank, now in passed.items():
            if now is not None and now[0] >= self._after:
                self._since.setdefault(rank, now)
        spans: list[tuple[float, int]] = []
        latest: dict[int, Passed] = {}
        for rank, now in passed.items():
            since = self._since.get(rank)
            if since is None or now is None or now[0] <= since[0]:
                return None
            spans.append((now[1] - since[1], now[0] - since[0]))
            latest[rank] = now
        if not spans:
            return None
        self._since = latest
        return StepsMeasured(max(span / steps for span, steps in spans), min(it[1] for it in spans))

"""The schedule of synchronization rounds, and a histogram of staleness.

One formula covers local SGD, DiLoCo and bounded staleness. Before step p begins, all rounds that
were sent at least ``delay`` steps earlier are applied. With ``delay = (slack + 1) * every - 1``
these are ``floor(p / every) - 1 - slack`` rounds, the bound of stale synchronous parallel training.
"""

from __future__ import annotations

from typing import Final, NamedTuple

_BUCKETS: Final = 16


class SyncSchedule(NamedTuple):
    """every: steps in a round. delay: steps that a rank may begin after a round was sent, and
    before its mean is applied. first: the step that ends the first round, by default ``every``."""

    every: int
    delay: int = 0
    first: int = 0

    @classmethod
    def stale(cls, window: int, slack: int) -> SyncSchedule:
        """Bounded staleness: ``slack + 1`` rounds of ``window`` steps may be open."""
        return cls(window, (slack + 1) * window - 1)

    def sent(self, step: int) -> int:
        """Rounds that have been sent when ``step`` steps are done."""
        first = self.first or self.every
        return 0 if step < first else (step - first) // self.every + 1

    def due(self, step: int) -> int:
        """Rounds that must be applied when ``step`` steps are done, before the next one begins."""
        return self.sent(step - self.delay)

    def covered(self, rounds: int) -> int:
        """Steps of each rank that so many rounds contain."""
        return 0 if rounds == 0 else (self.first or self.every) + (rounds - 1) * self.every

    @property
    def open(self) -> int:
        """Rounds that may be open at once."""
        return self.delay // self.every + 1

    def sends_at(self, step: int) -> bool:
        """Return whether a round is sent after ``step``."""
        return self.sent(step) > self.sent(step - 1)


class StalenessHistogram:
    """A histogram of how many steps of other ranks each step lacks: 0, 1, up to 2, 4, 8, ..."""

    def __init__(self) -> None:
        self.counts = [0] * _BUCKETS  # read by another thread, so it keeps its length
        self.maximum = 0

    def add(self, missing: int) -> None:
        """Count a step that begins without the last ``missing`` steps of each other rank."""
        self.maximum = max(self.maximum, missing)
        bucket = (missing - 1).bit_length() + 1 if missing else 0
        self.counts[min(bucket, _BUCKETS - 1)] += 1

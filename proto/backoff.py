"""Spaces the repeats of an unanswered control message, which would burden a busy receiver."""

from __future__ import annotations

import math
from typing import Final

FACTORS: Final = (1, 1, 2, 4, 8)  # successive intervals as multiples of the first; the last repeats


class Backoff:
    """A retry timer whose interval grows. ``due`` is the time of the next attempt."""

    def __init__(self) -> None:
        self.due = self._earliest = -math.inf
        self._attempts = 0

    def record_attempt(self, now: float, interval: float) -> None:
        """Schedule the next attempt, given the first interval in seconds."""
        self.due, self._earliest = now + FACTORS[self._attempts] * interval, now + interval
        self._attempts = min(self._attempts + 1, len(FACTORS) - 1)

    def reset(self) -> None:
        """Return to the first interval, since the last attempt was answered or may be lost."""
        self.due, self._attempts = self._earliest, 0

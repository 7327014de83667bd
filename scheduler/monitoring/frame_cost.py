"""The counter ``work`` of a member's status: its fixed CPU time for each frame. No I/O."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from statistics import median
from typing import Any, Final

DEFAULT_SECONDS: Final = 0.00007  # until it is measured
MIN_PUSHES: Final = 100  # of a sample
SAMPLES: Final = 9  # the latest ones, which are kept for each frame size
BREAK_EVEN: Final = 256 << 10  # bytes of a frame that cost about as much as its fixed work


class FrameCostMeter:
    """Estimates the time from the counters of the thread that sends and receives.

    A push is two frames, with its sum. The cost of the bytes is removed as a proportion. Encryption
    raises it, so the estimate is the lowest median over the frame sizes seen.

    Args:
        bytes_counter: The name of the counter that has the bytes of the pushes.
    """

    def __init__(self, bytes_counter: str) -> None:
        self._bytes_counter = bytes_counter
        self._seconds = DEFAULT_SECONDS
        self._before: tuple[float, int, int] | None = None
        self._samples: dict[int, deque[float]] = {}  # by log2 of the mean frame size

    def describe(self, counters: Mapping[str, Any], cpu_seconds: float) -> dict[str, float]:
        """Update the estimate from the thread's totals, and return it as a counter."""
        now = cpu_seconds, counters.get("pushes", 0), counters.get(self._bytes_counter, 0)
        if self._before is None or now[1] <= self._before[1]:  # it is idle, or has another job
            self._before = now
        seconds, pushes, nbytes = (new - old for new, old in zip(now, self._before, strict=True))
        if pushes >= MIN_PUSHES:
            self._before, size = now, max(nbytes, 0) / pushes
            samples = self._samples.setdefault(round(math.log2(size + 1)), deque(maxlen=SAMPLES))
            samples.append(seconds / (2 * pushes) / (1 + size / BREAK_EVEN))
            self._seconds = min(map(median, self._samples.values()))
        return {"work": self._seconds}

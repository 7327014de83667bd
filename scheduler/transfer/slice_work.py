"""Measures the fixed processor time of a frame in the thread that sends and receives it.

The thread also works on each byte. That is removed as a proportion, which hardly depends on the
processor's speed. Encryption makes bytes more expensive, so the lowest median among the frame sizes
seen counts. Otherwise larger slices would look more expensive, and call for still larger ones.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median
from typing import Final

DEFAULT_FRAME_SECONDS: Final = 0.00007  # s of a thread for a frame, until that is measured
MIN_SAMPLE_FRAMES: Final = 200  # frames of a sample
COST_SAMPLES: Final = 9  # latest samples that are kept for each frame size
BREAK_EVEN: Final = 256 << 10  # bytes of a frame that cost about as much as its fixed work


class FrameCostMeter:
    """Measures one member's thread. seconds: for each frame, DEFAULT_FRAME_SECONDS until it is known."""

    __slots__ = ("_before", "_samples", "seconds")

    def __init__(self) -> None:
        self.seconds = DEFAULT_FRAME_SECONDS
        self._before: tuple[float, int, int] | None = None
        self._samples: dict[int, deque[float]] = {}  # by log2 of the mean frame size

    def look(self, worked: float, frames: int, nbytes: int) -> float:
        """The seconds per frame. worked: processor time of the thread so far; frames, nbytes: what
        it has sent so far. It receives as much."""
        if self._before is None or frames < self._before[1]:  # the counters of another job
            self._before = worked, frames, nbytes
        before, told, sent = self._before
        if 2 * (frames - told) >= MIN_SAMPLE_FRAMES:
            self._before = worked, frames, nbytes
            size = max(nbytes - sent, 0) / (frames - told)
            samples = self._samples.setdefault(
                round(math.log2(size + 1)), deque(maxlen=COST_SAMPLES)
            )
            samples.append((worked - before) / (2 * (frames - told)) / (1 + size / BREAK_EVEN))
            self.seconds = min(map(median, self._samples.values()))
        return self.seconds

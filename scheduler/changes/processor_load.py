"""The least size of slices with which the processors keep up.

Each slice costs every member some processor time, whatever its size. On a slow link small slices
fill and drain the pipeline fastest, but where a machine's processors are busy, fewer and larger
slices are faster. The size only grows: with it processors are less busy, which is no reason to
return to the smaller one."""

from __future__ import annotations

from collections import deque
from statistics import median
from typing import Final

from gradsum.scheduler.transfer.slice_size import SMALLEST

BUSY: Final = 0.85  # part of a machine's processor time that is in use
EVERY: Final = 0.5  # s between two samples
SAMPLES: Final = 9  # in which the processors must be busy, by their median
ROOMY: Final = 256 << 10  # bytes: larger slices gain nothing on busy processors


class ProcessorLoad:
    """Watches the busiest machine of a job."""

    __slots__ = ("_next", "_samples", "smallest")

    def __init__(self) -> None:
        self.smallest = 0  # nothing is known
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        self._next = 0.0

    def due(self, now: float, slice_bytes: int) -> bool:
        """Whether a sample is wanted: this is the smallest size, and may be too small."""
        return now >= self._next and slice_bytes <= max(self.smallest, SMALLEST) < ROOMY

    def sample(self, load: float, now: float, slice_bytes: int) -> None:
        """load: of the busiest machine, from 0 to 1."""
        self._next = now + EVERY
        self._samples.append(load)
        if len(self._samples) == SAMPLES and median(self._samples) >= BUSY:
            self.smallest = 2 * slice_bytes
            self._samples.clear()

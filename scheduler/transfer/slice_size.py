"""Chooses the slice size from measured links. No I/O.

- A slice is what the slowest worker's link carries in SLICE_TIME. Longer slices fill and drain the
  pipeline slowly and cannot be overtaken; shorter ones cost a frame each.
- A slice's server receives and sends one copy per worker, COPIES_TIME for all of them: with many
  workers the pipeline waits for that.
- The link needs more time for a slice than the thread that receives and sends it (slice_work.py).
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from gradsum.scheduler.transfer.slice_work import TYPICAL

SLICE_TIME: Final = 0.0025  # s on the slowest link: target transfer time of one slice
COPIES_TIME: Final = 0.008  # s: most for the copies of a slice, one for each worker
FRAMES: Final = 2.2  # in which a slice comes and goes, with a tenth for what else a thread does
LATEST: Final = 0.025  # s of a slice on the slowest link, however busy processors are
SMALLEST: Final = 64 << 10  # bytes: lower bound of measured slice sizes
COPIED: Final = 512 << 10  # bytes: all copies of a slice of the least size have no more
TINY: Final = 4 << 10  # bytes: lower bound for any number of workers
LARGEST: Final = 4 << 20  # bytes: upper bound of measured slice sizes
START: Final = 4 << 20  # bytes of a slice until links are measured
LOCAL: Final = 16 << 20  # bytes of a slice in shared memory, where only the work per slice counts


def slices_for(
    rates: Collection[float],
    current: int,
    smallest: int = 0,
    work: float = TYPICAL,
    nbytes: float = math.inf,
) -> int | None:
    """The slice size for workers with these rates. None to keep ``current``: a link is not
    measured, or the size is too little off to be worth a fence.

    smallest: what suits the processors' load; work, nbytes: as in ``ideal_slices``.
    """
    slowest = min(rates, default=0.0)
    if slowest <= 0:
        return None
    fitting = max(_fitting(slowest, len(rates)), min(smallest, slowest * LATEST))
    least = _least(slowest, len(rates), work, nbytes)
    larger = fitting >= 2 * current or least > 1.1 * current
    smaller = fitting <= current / 2 and least < current / 3
    return _rounded(fitting, least) if larger or smaller else None


def ideal_slices(
    slowest: float, workers: int, work: float = TYPICAL, nbytes: float = math.inf
) -> int:
    """Bytes of a slice for ``workers`` with this rate of the slowest link; work: seconds of a
    thread for each frame; nbytes: of a round."""
    return _rounded(_fitting(slowest, workers), _least(slowest, workers, work, nbytes))


def _fitting(slowest: float, workers: int) -> float:
    smallest = max(TINY, min(SMALLEST, COPIED // workers))
    return min(max(slowest * min(SLICE_TIME, COPIES_TIME / workers), smallest), LARGEST)


def _least(slowest: float, workers: int, work: float, nbytes: float) -> float:
    """With smaller slices the thread takes longer than the link. That is still best where the
    pipeline would need even longer to fill and drain, as with many workers."""
    balanced = math.sqrt(work * nbytes * slowest / workers) if work else 0.0
    return min(slowest * FRAMES * work, balanced, LARGEST)


def _rounded(nbytes: float, least: float) -> int:
    """A power of two near ``nbytes``, or if ``least`` is more, that and up to a quarter again."""
    near = 1 << round(math.log2(nbytes))
    if least <= near:
        return near
    step = 1 << math.floor(math.log2(least)) - 2
    return math.ceil(least / step) * step

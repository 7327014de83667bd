"""Chooses the slice size from measured rates and processor times. No I/O.

Links prefer small slices: they fill and drain the pipeline quickly, and urgent ones can overtake.
Processors prefer large ones, since each costs a fixed time (slice_work.py).

A measured rate is that of the link or of the processors, whichever is slower. Following it alone
would shrink slices when processors are the limit, which lowers the rate further. So the fixed work
may only take a part of a slice's time at the measured rate: THREAD_SHARE normally, and BUSY_SHARE
when a machine has no processor time to spare (scheduler/changes/processor_load.py).
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from gradsum.scheduler.transfer.bandwidth import DEFAULT_FRAME_SECONDS

SLICE_TIME: Final = 0.0025  # s: target transfer time of a slice on the slowest link
COPIES_TIME: Final = 0.008  # s: limit for all workers' copies of a slice on its server's link
MAX_SLICE_TIME: Final = 0.015  # s up to which slices grow for busy processors

THREAD_SHARE: Final = 0.5
"""Part of a thread's time for the fixed work of slices. It must be well below 1: a thread that
limits the rate never appears more than fully busy."""
BUSY_SHARE: Final = 0.025
"""The same on a busy machine, where a thread gets only a fraction of a core."""
BUSY: Final = 0.92  # load from which processors, and not links, limit a machine

SMALLEST: Final = 64 << 10  # bytes: lower bound with few workers
COPIED: Final = 512 << 10  # bytes: limit for all workers' copies of a slice at the lower bound
ROUND_SHARE: Final = 1 / 32  # the same limit as a part of a small round
TINY: Final = 4 << 10  # bytes: lower bound for any number of workers
LARGEST: Final = 4 << 20  # bytes: upper bound of measured slice sizes
START: Final = 4 << 20  # bytes of a slice until links are measured
LOCAL: Final = 16 << 20  # bytes of a slice in shared memory, where only the work per slice counts


def slices_for(
    rates: Collection[float],
    current: int,
    work: float = DEFAULT_FRAME_SECONDS,
    nbytes: float = math.inf,
    *,
    busy: bool = False,
    peak: float = 0.0,
) -> int | None:
    """Return the slice size for workers with these rates; see ``ideal_slices``.

    peak: the highest rate of any member while processors have been busy. Rates then scatter with
    the processor time that each member gets, and the low ones say little about the links.

    Returns None to keep ``current``: a link is not measured, or the change is not worth a fence.
    """
    slowest = min(rates, default=0.0)
    if slowest <= 0:
        return None
    preferred = _preferred_size(slowest, len(rates), work, nbytes, busy, peak)
    least = _least_size(slowest, len(rates), work, nbytes)
    # On busy processors, a slice that is too small costs more than one that is too large.
    grow, shrink = (1.45, 2.5) if busy and preferred > SMALLEST else (2.0, 2.0)
    larger = preferred >= grow * current or least > 1.1 * current
    smaller = preferred <= current / shrink and least < current / 3
    return _round_size(preferred, least) if larger or smaller else None


def ideal_slices(
    slowest: float,
    workers: int,
    work: float = DEFAULT_FRAME_SECONDS,
    nbytes: float = math.inf,
    *,
    busy: bool = False,
) -> int:
    """Return the slice size for ``workers`` whose lowest rate is ``slowest`` bytes/s.

    work: seconds of a thread per frame. nbytes: of a round. busy: processors limit a machine.
    """
    preferred = _preferred_size(slowest, workers, work, nbytes, busy)
    return _round_size(preferred, _least_size(slowest, workers, work, nbytes))


def _preferred_size(
    rate: float, workers: int, work: float, nbytes: float, busy: bool, peak: float = 0.0
) -> float:
    size = rate * min(SLICE_TIME, COPIES_TIME / workers)
    if busy:
        amortized = min(max(rate, peak) * 2 * work / BUSY_SHARE, rate * MAX_SLICE_TIME)
        size = max(size, min(amortized, nbytes / (2 * workers)))  # a round is still a pipeline
    copies = min(COPIED, max(nbytes * ROUND_SHARE, SMALLEST))
    return min(max(size, TINY, min(SMALLEST, copies / workers)), LARGEST)


def _least_size(rate: float, workers: int, work: float, nbytes: float) -> float:
    """Return the size that a thread needs to keep up, unless filling and draining the pipeline
    would cost even more, as with many workers."""
    balanced = math.sqrt(work * nbytes * rate / workers) if work else 0.0
    return min(rate * 2 * work / THREAD_SHARE, balanced, LARGEST)


def _round_size(nbytes: float, least: float) -> int:
    """Return a power of two near ``nbytes``, or if ``least`` is more, at most 1.25 times that."""
    near = 1 << round(math.log2(nbytes))
    if least <= near:
        return near
    step = 1 << math.floor(math.log2(least)) - 2
    return math.ceil(least / step) * step

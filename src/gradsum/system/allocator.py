"""glibc's allocator: makes it keep freed memory instead of returning it to the kernel.

Fresh pages cost more than the sum itself: the first touch of 4 MiB is about 50 times slower than
warm memory, and without this every received slice would lie in fresh pages. Only gradsum's daemons
set options; in a worker they belong to the training script.
"""

from __future__ import annotations

import ctypes
from contextlib import suppress
from typing import Final

import numpy as np

_M_TRIM_THRESHOLD: Final = -1  # options of mallopt(3)
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_MMAP_ABOVE: Final = 32 << 20  # bytes from which blocks are mapped singly; the most glibc accepts
_KEEP: Final = 1 << 30  # free bytes that are kept


def keep_freed_memory() -> bool:
    """Configure glibc to keep freed memory for reuse. Return False if mallopt is unavailable.

    This raises the mmap and trim thresholds and uses one arena for all threads, so that the
    receiving thread reuses what other threads have freed.
    """
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except OSError, AttributeError:
        return False
    options = [(_M_MMAP_THRESHOLD, _MMAP_ABOVE), (_M_TRIM_THRESHOLD, _KEEP), (_M_ARENA_MAX, 1)]
    taken = [bool(mallopt(*option)) for option in options]  # set all, even if one is refused
    return all(taken)


def return_freed_memory() -> None:
    """Give the kernel the pages that are free now, if the C library can."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


def raise_dynamic_thresholds() -> None:
    """Make glibc reuse large freed blocks instead of returning them to the operating system.

    This frees one large untouched block, after which glibc reuses smaller ones and keeps up to
    twice its size (mallopt(3)). Freeing any tensor of that size has the same effect, and thresholds
    that the program has set are unchanged.
    """
    np.empty(_MMAP_ABOVE - (64 << 10), np.uint8)

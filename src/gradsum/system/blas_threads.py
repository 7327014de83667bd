"""Keeps NumPy's OpenBLAS from starting a thread for each core in daemons and launchers."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_VARIABLE: Final = "OPENBLAS_NUM_THREADS"  # takes precedence over OMP_NUM_THREADS


@contextmanager
def without_blas_threads() -> Iterator[None]:
    """Make OpenBLAS start no threads if this block loads it.

    Only the C library's environment changes, so a child that is given ``os.environ`` is unaffected.
    """
    os.putenv(_VARIABLE, "1")
    try:
        yield
    finally:
        if _VARIABLE in os.environ:
            os.putenv(_VARIABLE, os.environ[_VARIABLE])
        else:
            os.unsetenv(_VARIABLE)

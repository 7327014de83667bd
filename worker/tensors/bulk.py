"""Keeps the garbage collector out of calls that create objects for each of many tensors."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterator
from typing import Final

MANY_TENSORS: Final = 2000


@contextlib.contextmanager
def defer_collection(tensors: int) -> Iterator[None]:
    """Postpone automatic garbage collection to the end of the block, if ``tensors`` are many.

    Their objects outlive the young generations, and would cause several full collections.
    """
    defers = tensors >= MANY_TENSORS and gc.isenabled()
    try:
        if defers:
            gc.disable()
        yield
    finally:
        if defers:
            gc.enable()

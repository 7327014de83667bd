"""Result types and output buffers for sums, in shared memory if readers can map it.

A received payload may be overwritten. A read-only payload is in its sender's memory, which does not
change until the sum is delivered.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np

from gradsum.proto.dtypes import size_of

Array = np.ndarray[Any, Any]
Allocator = Callable[[int], Array | None]
"""Allocates shared memory. Returns None if no reader is local or no memory is left."""


class SumResult(NamedTuple):
    """A finished sum, ``payload * 2**exponent``.

    Readers divide it by ``divisor`` to get the mean.
    """

    payload: Any
    exponent: int
    divisor: int


make_result: Final[Callable[[tuple[Any, int, int]], SumResult]] = partial(tuple.__new__, SumResult)
"""Builds a SumResult from a tuple, without the Python call of its constructor."""


class PartialSum(NamedTuple):
    """The sum of one machine's ranks.

    If ``wide``, it overflowed the wire dtype and uses ``WIDER``.
    """

    payload: Any
    wide: bool


WIDER: Final = {
    "float16": "float32",
    "bfloat16": "float64",
    "float32": "float64",
    "float64": "float64",
    "int8": "int32",
    "uint8": "int32",
    "int16": "int32",
    "int32": "int64",
    "int64": "int64",
}
"""The dtype for sums that overflow each wire dtype. int64 is split into upper and lower halves, and
float64 is not widened. bfloat16 needs float64, since it already has the range of float32."""


def wider(wire: str) -> tuple[str, int]:
    """Return the dtype for sums that overflow ``wire``, and its size relative to ``wire``."""
    return WIDER[wire], 2 if wire == "int64" else size_of(WIDER[wire]) // size_of(wire)


def no_shared_memory(nbytes: int) -> Array | None:
    """Return None. This is the allocator of a server that does not use shared memory."""
    return None


def as_array(payload: Any, dtype: Any) -> Array:
    """Return a one-dimensional array view of a payload."""
    view = memoryview(payload)
    return np.frombuffer(view, dtype) if view.nbytes else np.empty(0, dtype)


def allocate_output(nbytes: int, allocate: Allocator, used: Any = b"") -> Array:
    """Return a buffer for a sum: shared memory, else ``used`` if writable, else a new array."""
    block = allocate(nbytes) if nbytes else None
    if block is not None:
        return block
    view = memoryview(used)
    writable = nbytes and not view.readonly
    return np.frombuffer(view, np.uint8) if writable else np.empty(nbytes, np.uint8)


def ensure_owned(payload: Any, allocate: Allocator) -> Any:
    """Return the payload, or a copy if it is a read-only view of its sender's memory."""
    view = memoryview(payload)
    if not view.readonly or not view.nbytes:
        return payload
    mine = allocate_output(view.nbytes, allocate)
    np.copyto(mine, np.frombuffer(view, np.uint8))
    return mine.data

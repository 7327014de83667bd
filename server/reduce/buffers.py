"""Buffers: memory for payloads and sums, shared if readers can map it, else private.

A received payload may be overwritten. A read-only payload lies in its sender's memory, which does
not change until the sum is delivered.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np

from gradsum.proto.dtypes import size_of

Array = np.ndarray[Any, Any]
Allocator = Callable[[int], Array | None]
"""Allocates bytes that readers can map; None if no reader would, or no memory is left."""


class SumResult(NamedTuple):
    """What readers receive: ``payload * 2**exponent``, which they divide by ``divisor``."""

    payload: Any
    exponent: int
    divisor: int


make_result: Final[Callable[[tuple[Any, int, int]], SumResult]] = partial(tuple.__new__, SumResult)
"""Builds a Total from a tuple, without the Python call of its constructor."""


class PartialSum(NamedTuple):
    """The sum of one machine, to be added to those of others. wide: it did not fit the wire type,
    and is in the next wider one."""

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
"""By wire type: the type of a sum that does not fit it. An int64 needs two numbers: its upper and
its lower half. A float64 stays what it is, and a bfloat16 has the range of a float32."""


def wider(wire: str) -> tuple[str, int]:
    """The type of sums that do not fit ``wire``, and how many times its bytes they take."""
    return WIDER[wire], 2 if wire == "int64" else size_of(WIDER[wire]) // size_of(wire)


def no_shared_memory(nbytes: int) -> Array | None:
    """Allocate no shared memory."""
    return None


def as_array(payload: Any, dtype: Any) -> Array:
    """A payload as a one-dimensional array."""
    view = memoryview(payload)
    return np.frombuffer(view, dtype) if view.nbytes else np.empty(0, dtype)


def allocate_output(nbytes: int, allocate: Allocator, used: Any = b"") -> Array:
    """Memory for a sum; this may be that of ``used``, if it is writable."""
    block = allocate(nbytes) if nbytes else None
    if block is not None:
        return block
    view = memoryview(used)
    writable = nbytes and not view.readonly
    return np.frombuffer(view, np.uint8) if writable else np.empty(nbytes, np.uint8)


def ensure_owned(payload: Any, allocate: Allocator) -> Any:
    """A payload that is the whole sum: copied if it lies in its sender's memory."""
    view = memoryview(payload)
    if not view.readonly or not view.nbytes:
        return payload
    mine = allocate_output(view.nbytes, allocate)
    np.copyto(mine, np.frombuffer(view, np.uint8))
    return mine.data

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
Take = Callable[[int], Array | None]
"""Allocates bytes that readers can map; None if no reader would, or no memory is left."""


class Total(NamedTuple):
    """What readers receive: ``payload * 2**exponent``, which they divide by ``divisor``."""

    payload: Any
    exponent: int
    divisor: int


make_total: Final[Callable[[tuple[Any, int, int]], Total]] = partial(tuple.__new__, Total)
"""Builds a Total from a tuple, without the Python call of its constructor."""


class Part(NamedTuple):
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


def nowhere(nbytes: int) -> Array | None:
    """Allocate no shared memory."""
    return None


def elements(payload: Any, dtype: Any) -> Array:
    """A payload as a one-dimensional array."""
    view = memoryview(payload)
    return np.frombuffer(view, dtype) if view.nbytes else np.empty(0, dtype)


def room(nbytes: int, take: Take, used: Any = b"") -> Array:
    """Memory for a sum; this may be that of ``used``, if it is writable."""
    block = take(nbytes) if nbytes else None
    if block is not None:
        return block
    view = memoryview(used)
    writable = nbytes and not view.readonly
    return np.frombuffer(view, np.uint8) if writable else np.empty(nbytes, np.uint8)


def owned(payload: Any, take: Take) -> Any:
    """A payload that is the whole sum: copied if it lies in its sender's memory."""
    view = memoryview(payload)
    if not view.readonly or not view.nbytes:
        return payload
    mine = room(view.nbytes, take)
    np.copyto(mine, np.frombuffer(view, np.uint8))
    return mine.data

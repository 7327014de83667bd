"""Integer means, summed in a wider dtype and divided on the server so that they never overflow."""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from gradsum.server.reduce.buffers import (
    WIDER,
    Allocator,
    Array,
    PartialSum,
    SumResult,
    allocate_output,
    as_array,
    ensure_owned,
)

_LOWER: Final = 0xFFFFFFFF


class IntegerMean:
    """Accumulates integers in a wider dtype, so that their sum is exact."""

    __slots__ = ("_payload", "_allocate", "_wide", "_wire")

    def __init__(self, wire: str, payload: Any, allocate: Allocator) -> None:
        self._wire = wire
        self._payload = payload
        self._allocate = allocate
        self._wide: Array | None = None

    def _widen(self, payload: Any) -> Array:
        """Convert a payload to a dtype that can sum 65536 ranks. int64 is split into two halves."""
        given = as_array(payload, self._wire)
        if self._wire == "int64":
            return np.stack((given >> 32, given & _LOWER))
        return given.astype(WIDER[self._wire])

    def add(self, payload: Any, wide: bool = False) -> None:
        if self._wide is None:
            self._wide = self._widen(self._payload)
        if wide:
            self._wide += as_array(payload, WIDER[self._wire]).reshape(self._wide.shape)
        else:
            self._wide += self._widen(payload)

    def partial_sum(self) -> PartialSum:
        if self._wide is None:
            return PartialSum(ensure_owned(self._payload, self._allocate), False)
        total = self._wide
        if self._wire == "int64":
            upper = total[0] + (total[1] >> 32)
            fits = bool(((upper >= -(1 << 31)) & (upper < 1 << 31)).all())
            total = (upper << 32) + (total[1] & _LOWER) if fits else total
        else:
            bounds = np.iinfo(self._wire)
            fits = bounds.min <= total.min(initial=0) and total.max(initial=0) <= bounds.max
        return PartialSum(
            _bytes(total.astype(self._wire) if fits else total, self._allocate), not fits
        )

    def finish(self, members: int, mean: bool) -> SumResult:
        """Return the mean, rounded down, or the sum, which wraps around on overflow."""
        if self._wide is None:
            return SumResult(ensure_owned(self._payload, self._allocate), 0, members)
        result = allocate_output(memoryview(self._payload).nbytes, self._allocate)
        divided = self._divide(self._wide, members if mean else 1)
        np.copyto(result.view(self._wire), divided, casting="unsafe")
        return SumResult(result.data, 0, 1 if mean else members)

    def _divide(self, wide: Array, divisor: int) -> Array:
        if self._wire != "int64":
            return np.floor_divide(wide, divisor)
        upper, rest = np.divmod(wide[0], divisor)
        result: Array = (upper << 32) + ((rest << 32) + wide[1]) // divisor
        return result


def _bytes(numbers: Array, allocate: Allocator) -> Any:
    """Copy an array to an output buffer, in shared memory if available."""
    found = allocate_output(numbers.nbytes, allocate)
    np.copyto(found.view(numbers.dtype), numbers.reshape(-1))
    return found.data

"""Sums of float16 and bfloat16: added and divided in float32, then rounded once, to nearest even.

The C kernels do that in one pass. Without them, and for the payloads that they decline, numpy
converts both types by their bits, block by block: it has no bfloat16, and its own conversion of
float16 is slow. Servers do not import torch.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

import numpy as np

from gradsum.proto import kernels
from gradsum.proto.kernels import FLOAT32
from gradsum.server.reduce.buffers import (
    WIDER,
    Allocator,
    Array,
    PartialSum,
    SumResult,
    allocate_output,
    as_array,
    ensure_owned,
    make_result,
)

BLOCK: Final = 1 << 16  # elements converted at once: few calls, and the data stays in the cache


def _constant(value: int, dtype: str = "u4") -> Array:
    """Return a zero-dimensional array, which NumPy handles much faster than a scalar."""
    return np.array(value, dtype)


_ONE, _THIRTEEN, _SIXTEEN = map(_constant, (1, 13, 16))
_SIGN, _MAGNITUDE, _DIGITS = map(_constant, (0x8000, 0x7FFF, 0x8FFFE000))


@cache
def _float16() -> Array:
    """Return a lookup table of ``widen`` for every float16, including infinities and NaNs."""
    with np.errstate(all="ignore"):
        halves = np.arange(1 << 16, dtype=np.uint16).view(np.float16)
        return halves.astype(np.float32) * np.float32(2.0**-112)


class HalfConverter:
    """Converts float16 or bfloat16 to and from float32, and owns the scratch buffers.

    Shifting the bits of a float16 into float32 position yields its value times 2**-112. Values are
    added and divided in this scaled form, without a table or branch. No precision is lost: even the
    smallest values keep 13 more bits than a float16.
    """

    def __init__(self, wire: str) -> None:
        bfloat16 = wire == "bfloat16"
        self.code = kernels.TYPES[wire]
        self._dropped = _SIXTEEN if bfloat16 else _THIRTEEN
        self.scale = np.float32(1.0 if bfloat16 else 2.0**-112)
        self._half = _constant((1 << int(self._dropped) - 1) - 1)
        self.wider = np.dtype(WIDER[wire])
        """The dtype for sums that overflow."""
        self.limit = (2.0 - 2.0**-8) * 2.0**127 if bfloat16 else 65520.0 * 2.0**-112
        """The smallest number that is rounded to infinity."""
        self.total, self.next = np.empty((2, BLOCK), "f4")

    def widen(self, bits: Array, out: Array) -> None:
        """Convert a block of half-precision values to float32."""
        wide = out.view("u4")
        if self._dropped is _SIXTEEN:
            np.copyto(wide, bits)
            np.left_shift(wide, _SIXTEEN, out=wide)
        elif bits.view("i2").max() < 0x7C00 and bits.max() < 0xFC00:
            np.copyto(out.view("i4"), bits.view("i2"))  # the sign fills the upper bits
            np.left_shift(wide, _THIRTEEN, out=wide)
            np.bitwise_and(wide, _DIGITS, out=wide)
        else:
            np.take(_float16(), bits, out=out, mode="clip")

    def narrow(self, wide: Array, out: Array) -> None:
        """Round the float32 array ``wide`` to half precision (ties to even) and store it in
        ``out``.

        Magnitudes must be below ``limit``. ``wide`` and the scratch buffer ``next`` are
        overwritten.
        """
        bits, scratch = wide.view("u4"), self.next[: wide.size].view("u4")
        np.right_shift(bits, self._dropped, out=scratch)
        np.bitwise_and(scratch, _ONE, out=scratch)
        np.add(
            scratch, self._half, out=scratch
        )  # just below half a unit, plus the last digit kept:
        np.add(bits, scratch, out=bits)  # ties go to even
        if self._dropped is _SIXTEEN:
            np.right_shift(bits, _SIXTEEN, out=bits)
        else:
            np.right_shift(bits, _THIRTEEN, out=scratch)
            np.bitwise_and(scratch, _MAGNITUDE, out=scratch)
            np.right_shift(bits, _SIXTEEN, out=bits)
            np.bitwise_and(bits, _SIGN, out=bits)
            np.bitwise_or(bits, scratch, out=bits)
        np.copyto(out, bits, casting="unsafe")


class HalfSum:
    """Accumulates float16 or bfloat16 payloads in float32.

    Adding the latest payload is deferred, so that a sum of two ranks is added, divided and rounded
    in one pass. Earlier payloads are summed in ``_partial`` by the C kernels, or in ``_wide`` by
    NumPy, which scales them (see ``HalfConverter``). A sum that falls back to NumPy stays there.
    """

    __slots__ = ("_blocks", "_partial", "_size", "_allocate", "_waiting", "_wide")

    def __init__(self, blocks: HalfConverter, payload: Any, allocate: Allocator) -> None:
        self._blocks = blocks
        self._allocate = allocate
        self._waiting = [payload]
        self._size = memoryview(payload).nbytes // 2
        self._partial: Array | None = None
        self._wide: Array | None = None

    def add(self, payload: Any, wide: bool = False) -> None:
        if wide or self._wide is not None:
            self._fold()
        elif (self._partial is not None or len(self._waiting) == 2) and not self._fold_natively():
            self._fold()
        if wide and self._wide is not None:
            self._wide = self._wide + as_array(payload, self._blocks.wider) * self._blocks.scale
        else:
            self._waiting.append(payload)

    def partial_sum(self) -> PartialSum:
        """Return this machine's sum in half precision, or in the wider dtype on overflow."""
        if self._wide is None and self._partial is None and len(self._waiting) == 1:
            return PartialSum(ensure_owned(self._waiting[0], self._allocate), False)
        if (rounded := self._round_natively(1)) is not None:
            return PartialSum(rounded, False)
        out = allocate_output(2 * self._size, self._allocate)
        if self._round(out, 1, strict=True):
            return PartialSum(out.data, False)
        self._fold()
        self._round_what_fits(np.asarray(self._wide))
        wide = np.asarray(self._wide) / self._blocks.scale
        return PartialSum(wide.astype(self._blocks.wider, copy=False).view(np.uint8).data, True)

    def finish(self, members: int, mean: bool) -> SumResult:
        """Return the sum or mean, rounded to half precision.

        A sum that would overflow is scaled down by a power of two. Readers whose tensors have a
        wider dtype recover it; the others get infinity.
        """
        if self._wide is None and self._partial is None and len(self._waiting) == 1:
            payload = ensure_owned(self._waiting[0], self._allocate)
            return SumResult(payload, exponent=0, divisor=members)
        if (rounded := self._round_natively(members if mean else 1)) is not None:
            # For speed: SumResult(...) would cost a Python call.
            return make_result((rounded, 0, 1 if mean else members))
        exponent = 0
        if mean:  # block by block, so it can overwrite one of its operands
            out = allocate_output(2 * self._size, self._allocate, *self._waiting[:1])
            self._round(out, members)
        else:
            out = allocate_output(2 * self._size, self._allocate)
            if not self._round(out, 1, strict=True):
                exponent = max(members - 1, 0).bit_length()
                self._round(out, 2**exponent)
        return SumResult(out.data, exponent, 1 if mean else members)

    def _round_what_fits(self, wide: Array) -> None:
        """Round the elements that do not overflow, as they would be in a slice of their own."""
        for start in range(0, self._size, BLOCK):
            block = wide[start : start + BLOCK]
            fits = np.abs(block) < self._blocks.limit
            rounded = np.where(fits, block, 0).astype("f4")
            halves = np.empty(block.size, "u2")
            self._blocks.narrow(rounded, halves)
            self._blocks.widen(halves, rounded)
            np.copyto(block, rounded, where=fits)

    def _fold_natively(self) -> bool:
        """Add the deferred payloads to the sum with the C kernels.

        Return False to fall back to NumPy.
        """
        native, code, out = kernels.native, self._blocks.code, self._partial
        if native is None:
            return False
        first, first_code = (self._waiting[0], code) if out is None else (out, FLOAT32)
        if out is None:
            out = np.empty(self._size, np.float32)
        if not native.add(out, FLOAT32, first, first_code, self._waiting[-1], code, 1):
            return False
        self._partial, self._waiting = out, []
        return True

    def _round_natively(self, divisor: int) -> memoryview | None:
        """Add the last payload, divide and round with the C kernels.

        Return None to fall back to NumPy.
        """
        native, code, partial = kernels.native, self._blocks.code, self._partial
        if native is None or self._wide is not None or not self._size:
            return None
        block = self._allocate(2 * self._size)
        out = memoryview(self._waiting[0]).cast("B") if block is None else block.data
        if out.readonly:
            out = np.empty(2 * self._size, np.uint8).data
        first, first_code = (self._waiting[0], code) if partial is None else (partial, FLOAT32)
        added = native.add(out, code, first, first_code, self._waiting[-1], code, divisor)
        return out if added else None

    def _adopt_partial(self) -> None:
        """Convert the C kernels' partial sum losslessly to the scaled form that NumPy uses."""
        if self._partial is not None:
            self._partial *= self._blocks.scale
            self._wide, self._partial = self._partial, None

    def _fold(self) -> None:
        """Add the deferred payloads to the high-precision sum with NumPy."""
        self._adopt_partial()
        wide = np.empty(self._size, "f4") if self._wide is None else self._wide
        for start in range(0, self._size, BLOCK):
            total = self._sum(start)
            if total.dtype.itemsize > wide.dtype.itemsize:
                with np.errstate(invalid="ignore"):  # later blocks may be uninitialized
                    wide = wide.astype(total.dtype)
                self._wide = None if self._wide is None else wide
            wide[start : start + BLOCK] = total
        self._wide, self._waiting = wide, []

    def _round(self, out: Array, divisor: int, *, strict: bool = False) -> bool:
        """Divide and round the sum into ``out``. If ``strict``, return False on overflow."""
        self._adopt_partial()
        halves = out.view("u2")
        for start in range(0, self._size, BLOCK):
            total = self._sum(start)
            if divisor != 1:
                np.divide(total, divisor, out=total)
            if strict and self._overflows(total):
                return False
            self._blocks.narrow(total.astype("f4", copy=False), halves[start : start + BLOCK])
        return True

    def _sum(self, start: int) -> Array:
        """Return one block of the current sum, in float64 if bfloat16 inputs overflow float32."""
        wide = None if self._wide is None else self._wide[start : start + BLOCK]
        parts = [as_array(each, "u2")[start : start + BLOCK] for each in self._waiting]
        size = min(BLOCK, self._size - start)
        if wide is None or wide.dtype == self._blocks.total.dtype:
            try:
                with np.errstate(over="raise", invalid="ignore"):
                    return self._add(wide, parts, self._blocks.total[:size])
            except FloatingPointError:
                pass
        with np.errstate(invalid="ignore"):
            return self._add(wide, parts, np.empty(size))

    def _add(self, wide: Array | None, parts: list[Array], total: Array) -> Array:
        next_, rest = self._blocks.next[: total.size], parts
        if wide is None:
            wide = total if total.dtype == next_.dtype else next_
            self._blocks.widen(parts[0], wide)
            rest = parts[1:]
        wide = wide.astype(total.dtype, copy=False)
        for bits in rest:
            self._blocks.widen(bits, next_)
            wide = np.add(wide, next_, out=total)
        if not rest and wide is not total:
            np.copyto(total, wide)
        return total

    def _overflows(self, total: Array) -> bool:
        size = np.abs(total)
        beyond = np.fmax.reduce(size) >= self._blocks.limit
        return bool(beyond and (np.isfinite(size) & (size >= self._blocks.limit)).any())

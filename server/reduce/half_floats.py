"""Sums of float16 and bfloat16: added and divided in float32, then rounded once, to nearest even.

numpy has no bfloat16, and converts float16 number by number. Here both are converted by their bits,
block by block. torch would add bfloat16 1.3 times and float16 twice as fast, but importing it takes
190 MB and several seconds without heartbeats, and some servers do not have it.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

import numpy as np

from gradsum.server.reduce.buffers import WIDER, Array, Part, Take, Total, elements, owned, room

BLOCK: Final = 1 << 16  # elements converted at once: few calls, and the data stays in the cache


def _constant(value: int, dtype: str = "u4") -> Array:
    """An array of one number, which numpy handles much faster than a scalar."""
    return np.array(value, dtype)


_ONE, _THIRTEEN, _SIXTEEN = map(_constant, (1, 13, 16))
_SIGN, _SIZE, _DIGITS = map(_constant, (0x8000, 0x7FFF, 0x8FFFE000))


@cache
def _float16() -> Array:
    """The result of ``widen`` for every float16, infinities and NaNs included."""
    with np.errstate(all="ignore"):
        return np.arange(1 << 16, dtype="u2").view("f2").astype("f4") * np.float32(2.0**-112)


class Blocks:
    """Conversions of one half type, and working memory for its sums.

    The bits of a float16, shifted to their places in a float32, are 2**-112 times the number. They
    are added and divided in this form, without a table or a branch. Sums are exact nevertheless:
    the smallest numbers still have 13 more binary digits than a float16.
    """

    __slots__ = ("_dropped", "_half", "limit", "next", "scale", "total", "wider")

    def __init__(self, wire: str) -> None:
        bfloat16 = wire == "bfloat16"
        self._dropped = _SIXTEEN if bfloat16 else _THIRTEEN
        self.scale = np.float32(1.0 if bfloat16 else 2.0**-112)
        self._half = _constant((1 << int(self._dropped) - 1) - 1)
        self.wider = np.dtype(WIDER[wire])
        """Of sums that do not fit."""
        self.limit = (2.0 - 2.0**-8) * 2.0**127 if bfloat16 else 65520.0 * 2.0**-112
        """The smallest number that is rounded to infinity."""
        self.total, self.next = np.empty((2, BLOCK), "f4")

    def widen(self, bits: Array, out: Array) -> None:
        """Convert a block of half numbers to float32."""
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
        """Round a block of float32 below ``limit``. Overwrites ``wide`` and ``next``."""
        bits, spare = wide.view("u4"), self.next[: wide.size].view("u4")
        np.right_shift(bits, self._dropped, out=spare)
        np.bitwise_and(spare, _ONE, out=spare)
        np.add(spare, self._half, out=spare)  # just below half a unit, plus the last digit kept:
        np.add(bits, spare, out=bits)  # ties go to even
        if self._dropped is _SIXTEEN:
            np.right_shift(bits, _SIXTEEN, out=bits)
        else:
            np.right_shift(bits, _THIRTEEN, out=spare)
            np.bitwise_and(spare, _SIZE, out=spare)
            np.right_shift(bits, _SIXTEEN, out=bits)
            np.bitwise_and(bits, _SIGN, out=bits)
            np.bitwise_or(bits, spare, out=bits)
        np.copyto(out, bits, casting="unsafe")


class Halves:
    """A sum of half numbers. The latest payload waits for the next one or for the end, so that the
    sum of two ranks is added, divided and rounded in one pass."""

    __slots__ = ("_blocks", "_size", "_take", "_waiting", "_wide")

    def __init__(self, blocks: Blocks, payload: Any, take: Take) -> None:
        self._blocks = blocks
        self._take = take
        self._waiting = [payload]
        self._size = memoryview(payload).nbytes // 2
        self._wide: Array | None = None

    def add(self, payload: Any, wide: bool = False) -> None:
        if wide or self._wide is not None or len(self._waiting) == 2:
            self._fold()
        if wide and self._wide is not None:
            self._wide = self._wide + elements(payload, self._blocks.wider) * self._blocks.scale
        else:
            self._waiting.append(payload)

    def part(self) -> Part:
        """Rounded once, unless a number would overflow the type."""
        if self._wide is None and len(self._waiting) == 1:
            return Part(owned(self._waiting[0], self._take), False)
        out = room(2 * self._size, self._take)
        if self._round(out, 1, strict=True):
            return Part(out.data, False)
        self._fold()
        wide = np.asarray(self._wide) / self._blocks.scale
        return Part(wide.astype(self._blocks.wider, copy=False).view(np.uint8).data, True)

    def finish(self, members: int, mean: bool) -> Total:
        """A sum that overflows its type is scaled, for readers whose tensors have a wider type than
        the wire; other readers get infinity."""
        if self._wide is None and len(self._waiting) == 1:
            return Total(owned(self._waiting[0], self._take), 0, members)
        exponent = 0
        if mean:  # block by block, so it can overwrite one of its operands
            out = room(2 * self._size, self._take, *self._waiting[:1])
            self._round(out, members)
        else:
            out = room(2 * self._size, self._take)
            if not self._round(out, 1, strict=True):
                exponent = max(members - 1, 0).bit_length()
                self._round(out, 2**exponent)
        return Total(out.data, exponent, 1 if mean else members)

    def _fold(self) -> None:
        """Add the waiting payloads to the wide sum."""
        wide = np.empty(self._size, "f4") if self._wide is None else self._wide
        for start in range(0, self._size, BLOCK):
            total = self._sum(start)
            if total.dtype.itemsize > wide.dtype.itemsize:
                wide = wide.astype(total.dtype)
                self._wide = None if self._wide is None else wide
            wide[start : start + BLOCK] = total
        self._wide, self._waiting = wide, []

    def _round(self, out: Array, divisor: int, *, strict: bool = False) -> bool:
        """Divide and round the sum into ``out``; strict: False if a number overflows the type."""
        halves = out.view("u2")
        for start in range(0, self._size, BLOCK):
            total = self._sum(start)
            if divisor != 1:
                np.divide(total, divisor, out=total)
            if strict and self._leaves(total):
                return False
            self._blocks.narrow(total.astype("f4", copy=False), halves[start : start + BLOCK])
        return True

    def _sum(self, start: int) -> Array:
        """One block of the sum so far, in float64 if it is too large for float32, as a sum of large
        bfloat16 numbers can be."""
        wide = None if self._wide is None else self._wide[start : start + BLOCK]
        parts = [elements(each, "u2")[start : start + BLOCK] for each in self._waiting]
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

    def _leaves(self, total: Array) -> bool:
        size = np.abs(total)
        beyond = np.fmax.reduce(size) >= self._blocks.limit
        return bool(beyond and (np.isfinite(size) & (size >= self._blocks.limit)).any())

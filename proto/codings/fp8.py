"""fp8: floating-point numbers of 8 bits (4 of exponent, 3 of mantissa), with a common scale for
each block."""

from __future__ import annotations

from functools import cache
from typing import Final

import numpy as np

from gradsum.proto.codings.coding import Array, Coding, head_of, normalize_blocks, with_head

FP8_MAX: Final = 448
"""The largest number of the format (E4M3)."""


@cache
def _numbers() -> Array:
    """Return the fp8-to-float32 lookup table. 0x7f and 0xff are NaN."""
    bits = np.arange(256)
    exponent, mantissa = bits >> 3 & 15, bits & 7
    size = np.where(
        exponent == 0, mantissa * 2.0**-9, (8 + mantissa) * 2.0 ** (exponent.astype(float) - 10)
    )
    size[bits & 127 == 127] = np.nan
    found: Array = np.where(bits < 128, size, -size).astype("f4")
    return found


@cache
def _nearest() -> Array:
    """Return the lookup table from the upper 16 bits of a float32 to the nearest fp8 value.

    The lowest index bit is a sticky bit for the lower half, which allows rounding ties to even.
    """
    halves = np.arange(1 << 16, dtype="u4") << 16
    with np.errstate(all="ignore"):
        size = np.abs(halves.view("f4")).astype("f8")
    known = _numbers()[:127].astype("f8")
    position = np.clip(np.searchsorted(known, size), 1, 126)
    below, above = known[position - 1], known[position]
    middle = (below + above) / 2
    up = (size > middle) | ((size == middle) & (position % 2 == 0))
    code = np.where(up, position, position - 1)
    code[~(size <= np.float64(464))] = 127
    found: Array = (code | (halves >> 24 & 128)).astype(np.uint8)
    return found


class Fp8(Coding):
    """Quantizes to E4M3: relative precision of 1/16, even far below the block's maximum."""

    block = 256
    block_bytes = 4 + 256

    def encode(self, numbers: Array, seed: int) -> Array:
        fitted, scale = normalize_blocks(numbers, FP8_MAX)
        bits = fitted.view("u4")
        upper = bits >> np.uint32(16)
        np.bitwise_or(upper, (bits & np.uint32(0xFFFF)) != 0, out=upper)
        return with_head(scale, np.take(_nearest(), upper, mode="clip"))

    def decode_into(self, coded: Array, out: Array) -> None:
        np.take(_numbers(), coded[:, 4:], out=out, mode="clip")
        with np.errstate(all="ignore"):
            out *= head_of(coded)

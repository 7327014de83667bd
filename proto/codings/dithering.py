"""dithering: uniform quantization with stochastic rounding, which is unbiased.

The random numbers are a hash of the seed, the index and the value. They therefore differ between
ranks, and are the same on every device and under every loss scale that is a power of two.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from gradsum.proto.codings.coding import (
    GOLDEN,
    Array,
    Coding,
    head_of,
    make_block_seeds,
    normalize_blocks,
    with_head,
)

MIXERS: Final = (0x21F0AAAD, 0x735A2D97)
"""The multipliers of the hash."""
MANTISSA: Final = (1 << 23) - 1


class Dithering(Coding):
    """Quantizes to ``steps`` levels on each side of zero; to the nearest unless ``stochastic``."""

    block = 256

    def __init__(self, steps: int, *, stochastic: bool = True) -> None:
        self.steps = steps
        self.stochastic = stochastic
        self.bits = next(bits for bits in (2, 4, 8) if 2 * steps + 1 <= 1 << bits)
        self.block_bytes = 4 + self.block * self.bits // 8
        codes = np.arange(256)[:, None] >> np.arange(0, 8, self.bits) & (1 << self.bits) - 1
        self._levels = (codes - steps).astype("f4")  # of each byte

    def adapt_to_feedback(self) -> Coding:
        """Return a variant that rounds to the nearest level, for use with error feedback.

        The error of stochastic rounding can exceed its input, which would make residuals grow.
        """
        return Dithering(self.steps, stochastic=False)

    def encode(self, numbers: Array, seed: int) -> Array:
        seeds = make_block_seeds(len(numbers), seed) if self.stochastic else None
        return self._quantize(numbers, seeds)

    def encode_sum(self, total: Array) -> Array:
        """Quantize a sum with stochastic rounding, since servers have no error feedback.

        All blocks use the same seed, so that the result does not depend on the slice size.
        """
        return self._quantize(total, np.zeros((1, 1), "u4"))

    def decode_into(self, coded: Array, out: Array) -> None:
        by_byte = out.reshape(-1, self.block_bytes - 4, 8 // self.bits)
        np.take(self._levels, coded[:, 4:], 0, by_byte, "clip")
        with np.errstate(all="ignore"):
            out *= head_of(coded)

    def _quantize(self, numbers: Array, seeds: Array | None) -> Array:
        levels, scale = normalize_blocks(numbers, self.steps)
        with np.errstate(all="ignore"):
            if seeds is None:
                np.rint(levels, out=levels)
            else:
                levels += _draw_noise(levels, seeds + (scale.view("u4")[:, None] & MANTISSA))
                np.floor(levels, out=levels)
                np.clip(levels, -self.steps, self.steps, out=levels)  # float32 may round past them
            levels += np.float32(self.steps)
            return with_head(scale, self._pack(levels.astype(np.uint8)))

    def _pack(self, codes: Array) -> Array:
        per_byte = 8 // self.bits
        packed = words = codes.view(f"<u{per_byte}")
        for index in range(1, per_byte):
            packed = packed | words >> index * (8 - self.bits)
        return packed.astype(np.uint8, copy=False)


def _draw_noise(levels: Array, seeds: Array) -> Array:
    """Return deterministic pseudorandom noise in [0, 1) for each element."""
    bits = levels.view("u4") ^ np.arange(levels.shape[1], dtype="u4") * np.uint32(GOLDEN)
    bits += seeds
    bits *= np.uint32(MIXERS[0])
    bits ^= bits >> 16
    bits *= np.uint32(MIXERS[1])
    bits >>= 8
    noise: Array = bits.view("i4").astype("f4")
    noise *= np.float32(2.0**-24)
    return noise

"""onebit: the sign of each element, and one magnitude for each block."""

from __future__ import annotations

from typing import Final

import numpy as np

from gradsum.proto.codings.coding import TINY, Array, Coding, head_of, with_head
from gradsum.proto.codings.dithering import Dithering

_SIGNS: Final = 1 - 2 * np.unpackbits(np.arange(256, dtype="u1")[:, None], axis=1).astype("f4")
_REPLY: Final = Dithering(1)


class OneBit(Coding):
    """Sign compression with one magnitude per block.

    Without error feedback the magnitude is mean(|x|), and the sum has one bit, too.

    With it, the magnitude is sum(x**2) / sum(|x|), which preserves the component along x. The mean
    would hold large elements back for many steps, and that delay destabilizes momentum. The sum is
    dithered, because servers have no residual that could correct a bias.
    """

    block = 1024
    block_bytes = 4 + 1024 // 8
    wraps = True  # zeros would reduce the magnitude

    def __init__(self, *, feedback: bool = False) -> None:
        self.feedback = feedback

    def adapt_to_feedback(self) -> Coding:
        return OneBit(feedback=True)

    @property
    def reply_coding(self) -> Coding:
        return _REPLY if self.feedback else self

    def encode(self, numbers: Array, seed: int) -> Array:
        with np.errstate(all="ignore"):
            absolute = np.abs(numbers)
            magnitude = absolute.mean(axis=1, dtype="f4")
            if self.feedback:  # dividing first keeps the squares in range
                absolute *= absolute / np.maximum(magnitude, TINY)[:, None]
                magnitude = absolute.mean(axis=1, dtype="f4")
        return with_head(magnitude, np.packbits(numbers < 0, axis=1))

    def decode_into(self, coded: Array, out: Array) -> None:
        np.take(_SIGNS, coded[:, 4:], 0, out.reshape(-1, self.block // 8, 8), "clip")
        with np.errstate(all="ignore"):
            out *= head_of(coded)

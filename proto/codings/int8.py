"""int8: integers from -127 to 127, with a common scale for each block."""

from __future__ import annotations

import numpy as np

from gradsum.proto.codings.coding import Array, Coding, allocate_blocks, head_of, normalize_blocks


class Int8(Coding):
    """Quantizes each block to the nearest of 255 evenly spaced levels."""

    block = 256
    block_bytes = 4 + 256

    def encode(self, numbers: Array, seed: int) -> Array:
        levels, scale = normalize_blocks(numbers, 127)
        coded, body = allocate_blocks(scale, self.block)
        with np.errstate(all="ignore"):
            np.rint(levels, out=levels)
            np.copyto(body.view(np.int8), levels, casting="unsafe")
        return coded

    def decode_into(self, coded: Array, out: Array) -> None:
        np.copyto(out, coded[:, 4:].view(np.int8))
        with np.errstate(all="ignore"):
            out *= head_of(coded)

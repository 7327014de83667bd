"""int8: integers from -127 to 127, with a common scale for each block."""

from __future__ import annotations

import numpy as np

from gradsum.proto.codings.coding import Array, Coding, head_of, headed, scaled


class Int8(Coding):
    """Rounds to the nearest of 255 steps."""

    block = 256
    block_bytes = 4 + 256

    def encode(self, numbers: Array, turn: int) -> Array:
        whole, scale = scaled(numbers, 127)
        coded, body = headed(scale, self.block)
        with np.errstate(all="ignore"):
            np.rint(whole, out=whole)
            np.copyto(body.view(np.int8), whole, casting="unsafe")
        return coded

    def decode_into(self, coded: Array, out: Array) -> None:
        np.copyto(out, coded[:, 4:].view(np.int8))
        with np.errstate(all="ignore"):
            out *= head_of(coded)

"""topk: the elements of largest magnitude in each block, with their indices."""

from __future__ import annotations

import numpy as np

from gradsum.proto.codings.coding import Array, Coding, Reply
from gradsum.proto.codings.sparse import EACH, pack_sum, split_sum, valid_sum


class TopK(Coding):
    """Ranks choose different indices. The sum has them all: exact, and larger than a push."""

    block = 4096
    chooses = True

    def __init__(self, keep: int) -> None:
        """keep: elements to send of each block."""
        self.keep = keep
        self.room = EACH * keep

    def encode(self, numbers: Array, turn: int) -> Array:
        with np.errstate(all="ignore"):
            size = np.abs(numbers)
        size[np.isnan(size)] = np.inf
        last = self.block - self.keep
        indices = np.argpartition(size, last, axis=1)[:, last:]
        values = np.take_along_axis(numbers, indices, axis=1)
        coded = np.empty((len(numbers), self.room), np.uint8)
        coded[:, : 2 * self.keep] = indices.astype("<u2").view(np.uint8)
        coded[:, 2 * self.keep :] = values.astype("<f4", copy=False).view(np.uint8)
        return coded

    def valid(self, coded: Array) -> bool:
        indices = np.ascontiguousarray(coded[:, : 2 * self.keep]).view("<u2")
        return not indices.size or int(indices.max()) < self.block

    def decode(self, coded: Array) -> Array:
        total = np.zeros((len(coded), self.block), "f4")
        self.add(coded, total)
        return total

    def add(self, coded: Array, total: Array) -> None:
        indices = np.ascontiguousarray(coded[:, : 2 * self.keep]).view("<u2").astype(np.intp)
        indices += self.block * np.arange(len(coded))[:, None]
        values = np.ascontiguousarray(coded[:, 2 * self.keep :]).view("<f4")
        flat = total.reshape(-1)
        with np.errstate(all="ignore"):
            flat[indices] += values  # the indices of a block differ

    def reply(self, total: Array, first: Array) -> Array:
        return pack_sum(total)

    def valid_sum(self, payload: Array, blocks: int) -> bool:
        return valid_sum(payload, blocks, self.block)

    def split_reply(self, payload: Array) -> Reply:
        return split_sum(payload, self.block)

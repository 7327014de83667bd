"""topk: the elements of largest magnitude in each block, with their indices."""

from __future__ import annotations

import numpy as np

from gradsum.proto.codings.coding import Array, Coding, Reply
from gradsum.proto.codings.sparse import ENTRY_BYTES, pack_sum, split_sum, valid_sum


class TopK(Coding):
    """Top-k sparsification: sends the elements of largest magnitude in each block.

    The sum is exact. It holds the indices of all ranks, so it can be larger than what one rank
    sends.
    """

    block = 4096
    chooses = True

    def __init__(self, keep: int) -> None:
        """Create a coding that sends ``keep`` elements of each block."""
        self.keep = keep
        self.block_bytes = ENTRY_BYTES * keep

    def encode(self, numbers: Array, seed: int) -> Array:
        indices = self._select(numbers.view("i4") & np.int32(0x7FFFFFFF))
        values = np.take(numbers, indices)
        indices &= self.block - 1
        coded = np.empty((len(numbers), self.block_bytes), np.uint8)
        coded[:, : 2 * self.keep] = indices.astype("<u2").view(np.uint8)
        coded[:, 2 * self.keep :] = values.astype("<f4", copy=False).view(np.uint8)
        return coded

    def _select(self, magnitudes: Array) -> Array:
        """Return the flat indices to send, a row for each block. Ties go to the lower index.

        magnitudes: the bits of the absolute values, by which NaN is the largest.
        """
        rows, cut = len(magnitudes), self.block - self.keep
        largest = np.partition(magnitudes, cut, axis=1)[:, cut:]  # faster than argpartition
        threshold = largest[:, :1]
        selected = magnitudes >= threshold
        if np.count_nonzero(selected) > rows * self.keep:
            tied = magnitudes == threshold
            selected ^= tied
            selected.reshape(-1)[_find_first(tied, (largest == threshold).sum(axis=1))] = True
        return np.flatnonzero(selected).reshape(rows, self.keep)

    def valid(self, coded: Array) -> bool:
        indices = np.ascontiguousarray(coded[:, : 2 * self.keep]).view("<u2")
        return not indices.size or int(indices.max()) < self.block

    def decode_into(self, coded: Array, out: Array) -> None:
        out.view(np.uint8).fill(0)
        self.add(coded, out)

    def unpack(self, coded: Array) -> tuple[Array, Array]:
        """Decode top-k blocks to their flat indices and values, with one row per block."""
        indices = np.ascontiguousarray(coded[:, : 2 * self.keep]).view("<u2").astype(np.intp)
        indices += self.block * np.arange(len(coded))[:, None]
        return indices, np.ascontiguousarray(coded[:, 2 * self.keep :]).view("<f4")

    def add(self, coded: Array, total: Array) -> None:
        indices, values = self.unpack(coded)
        with np.errstate(all="ignore"):
            total.reshape(-1)[indices] += values  # indices within a block are unique

    def reply(self, total: Array, first: Array) -> Array:
        return pack_sum(total)

    def valid_sum(self, payload: Array | memoryview, blocks: int) -> bool:
        return valid_sum(payload, blocks, self.block)

    def split_reply(self, payload: Array) -> Reply:
        return split_sum(payload, self.block)


def _find_first(mask: Array, counts: Array) -> Array:
    """Return the flat indices of the first ``counts[i]`` true elements of each row i."""
    found, ends = np.flatnonzero(mask), np.cumsum(counts)
    shifts = np.searchsorted(found, mask.shape[1] * np.arange(len(mask))) - (ends - counts)
    first: Array = found[np.arange(ends[-1]) + np.repeat(shifts, counts)]
    return first

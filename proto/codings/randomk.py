"""randomk: some elements of each block, at indices that are redrawn in each step.

Ranks with the same seed draw the same indices, so the sum is as small as a push. If their seeds
differ, the sum is sent like that of topk. It is exact in both cases. Values are not scaled up to
compensate for those left out.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from gradsum.proto.codings.coding import Array, Coding, Reply, make_block_seeds
from gradsum.proto.codings.sparse import pack_sum, split_sum, valid_sum

INDEX_BITS: Final = 12
SEED_SHIFTS: Final = (0, 10, 20)  # one for each round of the permutation


class RandomK(Coding):
    """Sends ``keep`` random elements of each block, preceded by the seed of their indices."""

    block = 1 << INDEX_BITS

    def __init__(self, keep: int) -> None:
        self.keep = keep
        self.block_bytes = 4 + 4 * keep

    def encode(self, numbers: Array, seed: int) -> Array:
        finite = np.isfinite(numbers).all(axis=1, keepdims=True)
        if not finite.all():  # all ranks must see an overflow, even at an index that is not sent
            numbers = np.where(finite, numbers, np.float32(np.nan))
        return self._gather(numbers, make_block_seeds(len(numbers), seed))

    def _gather(self, numbers: Array, seeds: Array) -> Array:
        values = np.take(numbers, self._draw_indices(seeds))
        coded = np.empty((len(numbers), self.block_bytes), np.uint8)
        coded[:, :4] = seeds.astype("<u4").view(np.uint8)
        coded[:, 4:] = values.astype("<f4", copy=False).view(np.uint8)
        return coded

    def decode_into(self, coded: Array, out: Array) -> None:
        out.view(np.uint8).fill(0)
        values = np.ascontiguousarray(coded[:, 4:]).view("<f4")
        out.reshape(-1)[self._draw_indices(_seeds(coded))] = values

    def encode_partial(self, total: Array, first: Array) -> Array:
        return self._gather(total, _seeds(first)).reshape(-1)

    def reply(self, total: Array, first: Array) -> Array:
        """Compress the sum of all ranks without loss, for the server's reply.

        If all nonzero values are at the indices of the contribution ``first``, use the random-k
        format after a marker of four zero bytes. Otherwise use the general format of sparse sums.
        """
        coded = self._gather(total, _seeds(first))
        values = np.ascontiguousarray(coded[:, 4:]).view("<f4")
        if np.count_nonzero(values != 0) != np.count_nonzero(total != 0):
            return pack_sum(total)
        return np.concatenate((np.zeros(4, np.uint8), coded.reshape(-1)))

    def valid_sum(self, payload: Array | memoryview, blocks: int) -> bool:
        if any(payload[:4]):
            return valid_sum(payload, blocks, self.block)
        return payload.nbytes == 4 + blocks * self.block_bytes

    def split_reply(self, payload: Array) -> Reply:
        if payload[:4].any():
            return split_sum(payload, self.block)
        return super().split_reply(payload[4:])

    def _draw_indices(self, seeds: Array) -> Array:
        """Return the flat indices to send: the first ``keep`` of a seeded permutation per block."""
        indices = np.tile(np.arange(self.keep, dtype="u2"), (len(seeds), 1))
        for shift in SEED_SHIFTS:
            indices *= (seeds >> shift | 1).astype("u2")
            indices += (seeds >> 31 - shift).astype("u2")
            indices &= self.block - 1
            indices ^= indices >> INDEX_BITS // 2
        flat: Array = indices + self.block * np.arange(len(seeds))[:, None]
        return flat


def _seeds(coded: Array) -> Array:
    found: Array = np.ascontiguousarray(coded[:, :4]).view("<u4")
    return found

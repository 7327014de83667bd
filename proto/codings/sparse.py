"""Exact sums that are mostly zeros: counts, indices and values, or all values if that is smaller.

The first four bytes are the number of blocks, negative if all values follow.
"""

from __future__ import annotations

import struct
from typing import Final

import numpy as np

from gradsum.proto.codings.coding import Array, Reply, ReplyLayout

ENTRY_BYTES: Final = 2 + 4  # bytes of an index and its value


def pack_sum(total: Array) -> Array:
    """Encode a sum in the sparse or the dense layout, whichever is smaller."""
    blocks = len(total)
    rows, indices = np.divmod(np.flatnonzero(total != 0), total.shape[1])
    if 2 * blocks + ENTRY_BYTES * len(rows) >= total.nbytes:
        return _join(np.int32(-blocks), total)
    counts = np.bincount(rows, minlength=blocks).astype("<u2")
    return _join(np.int32(blocks), counts, indices.astype("<u2"), total[rows, indices])


def _join(*parts: Array | np.int32) -> Array:
    return np.concatenate([np.frombuffer(np.ascontiguousarray(p), np.uint8) for p in parts])


def valid_sum(payload: Array | memoryview, blocks: int, block: int) -> bool:
    """Return whether the payload is a well-formed encoding of a sum of ``blocks`` blocks.

    ``block`` is a multiple of 256. This does not use numpy, which would release the GIL.
    """
    view, start = payload if isinstance(payload, memoryview) else payload.data, 4 + 2 * blocks
    head = int.from_bytes(view[:4], "little", signed=True)
    if view.nbytes < start or abs(head) != blocks:
        return False
    if head < 0:
        return view.nbytes == 4 + 4 * blocks * block
    count = sum(struct.unpack_from(f"<{blocks}H", view, 4))
    if view.nbytes != start + ENTRY_BYTES * count:
        return False
    high_bytes = bytes(view[start : start + 2 * count])[1::2]  # of the indices
    return not high_bytes.translate(None, bytes(range(block >> 8)))


def split_sum(payload: Array, block: int) -> Reply:
    """Split an encoded sum into counts, indices and values, or only values if it is dense."""
    blocks, body = int(payload[:4].view("<i4")[0]), payload[4:]
    if blocks < 0:
        return Reply(ReplyLayout.DENSE, -blocks * block, (body,))
    values = 2 * (blocks + (body.size - 2 * blocks) // ENTRY_BYTES)
    fields = body[: 2 * blocks], body[2 * blocks : values], body[values:]
    return Reply(ReplyLayout.SPARSE, blocks * block, fields)

"""Lossless removal of all-zero blocks from payloads, such as the gradients of embeddings.

This applies only to TCP: the sender may remove the blocks, and the receiver restores them before
using the payload. The format is the number of nonzero blocks, their indices, their bytes, and the
remainder after the last full block.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from gradsum.errors import ProtocolError
from gradsum.proto import kernels

BLOCK: Final = 256  # bytes: an embedding row of 64 floats
MIN_PAYLOAD_BYTES: Final = 4096  # smaller payloads are sent unchanged
PROBES: Final = 32  # blocks in the sample
MAX_FRACTION: Final = 0.98  # maximum encoded size, as a fraction of the payload
COST: Final = 1.2e-9  # CPU seconds to encode and decode one byte
SPARSE: Final = 0.9  # fraction of zeros above which encoding is cheaper than sending
_ZEROS: Final = bytes(BLOCK)


def pack(payload: Any, rate: float = 0.0) -> bytes | None:
    """Return the payload without its all-zero blocks, or None if that would not save time.

    ``rate`` is the link's bandwidth in bytes/s, or 0 if unknown. The payload is scanned only if a
    sample has enough zeros.
    """
    view = memoryview(payload).cast("B")
    if view.nbytes < MIN_PAYLOAD_BYTES:
        return None
    end = view.nbytes // BLOCK * BLOCK
    stride = (end // BLOCK // PROBES | 1) * BLOCK  # odd, so as not to follow the rows of a matrix
    words = view[:end].cast("Q")[:: stride // 8].tolist()
    needed = max(1.0, min(rate * COST, SPARSE) * len(words))
    if words.count(0) < needed:  # most payloads return here
        return None
    if sum([view[at : at + BLOCK].tobytes() == _ZEROS for at in range(0, end, stride)]) < needed:
        return None
    if kernels.native is not None:
        packed: bytes | None = kernels.native.pack_blocks(view, MAX_FRACTION * view.nbytes)
        return packed
    given = np.frombuffer(view, np.uint8)
    full = given.size // BLOCK
    blocks = given[: full * BLOCK].view("u8").reshape(full, -1)
    indices = np.flatnonzero(blocks.any(axis=1)).astype("<u4")
    if 4 + (4 + BLOCK) * indices.size > MAX_FRACTION * given.size:
        return None
    parts = np.uint32(indices.size), indices, blocks[indices], given[full * BLOCK :]
    return b"".join(part.tobytes() for part in parts)


def unpack(packed: Any, length: int) -> memoryview:
    """Restore the zero blocks and return ``length`` writable bytes, or raise ProtocolError."""
    given = memoryview(packed).cast("B")
    full, rest = divmod(length, BLOCK)
    count = int(np.frombuffer(given[:4], "<u4")[0]) if given.nbytes >= 4 else -1
    if given.nbytes != 4 + (4 + BLOCK) * count + rest:
        raise ProtocolError(
            f"sparse encoding of a {length}-byte payload has an invalid size: {given.nbytes}"
        )
    if kernels.native is not None:
        restored = np.empty(length, np.uint8)
        if kernels.native.unpack_blocks(restored, given):
            return restored.data
    indices = np.frombuffer(given[4 : 4 + 4 * count], "<u4")
    if count and int(indices.max()) >= full:
        raise ProtocolError(f"sparse block index is beyond the {length} bytes of its payload")
    payload = np.zeros(length, np.uint8)
    blocks = payload[: full * BLOCK].reshape(full, BLOCK)
    blocks[indices] = np.frombuffer(given[4 + 4 * count :][: BLOCK * count], np.uint8).reshape(
        -1, BLOCK
    )
    payload[full * BLOCK :] = np.frombuffer(given[given.nbytes - rest :], np.uint8)
    return payload.data

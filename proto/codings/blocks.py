"""Blocks: payloads that are mostly zeros, such as gradients of embeddings, without their zeros.

This is exact, and for the sockets only: whoever sends a payload by TCP may pack it, and the
receiver unpacks it before it looks at it. A packed payload has the number of blocks that are not
zero, their places, their bytes, and what is left after the last whole block.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from gradsum.errors import ProtocolError

BLOCK: Final = 256  # bytes: a row of an embedding with 64 numbers
MIN_PAYLOAD_BYTES: Final = 4096  # bytes of the smallest payload that is looked at
PROBES: Final = 32  # blocks in the sample
MOST: Final = 0.98  # part of a payload's bytes that a packed one may have
COST: Final = 1.2e-9  # s of processor time to pack and unpack one byte
SPARSE: Final = 0.9  # fraction of zeros from which packing costs less than a socket does
_ZEROS: Final = bytes(BLOCK)


def pack(payload: Any, rate: float = 0.0) -> bytes | None:
    """Return the packed payload, or None if packing would cost more time than it saves on a link of
    ``rate`` bytes per second (0: unknown). A sample decides whether the payload is scanned."""
    view = memoryview(payload).cast("B")
    if view.nbytes < MIN_PAYLOAD_BYTES:
        return None
    end = view.nbytes // BLOCK * BLOCK
    stride = (end // BLOCK // PROBES | 1) * BLOCK  # odd, so as not to follow the rows of a matrix
    words = view[:end].cast("Q")[:: stride // 8].tolist()
    needed = max(1.0, min(rate * COST, SPARSE) * len(words))
    if words.count(0) < needed:  # for most payloads this is all that is done
        return None
    if sum([view[at : at + BLOCK].tobytes() == _ZEROS for at in range(0, end, stride)]) < needed:
        return None
    given = np.frombuffer(view, np.uint8)
    whole = given.size // BLOCK
    blocks = given[: whole * BLOCK].view("u8").reshape(whole, -1)
    places = np.flatnonzero(blocks.any(axis=1)).astype("<u4")
    if 4 + (4 + BLOCK) * places.size > MOST * given.size:
        return None
    parts = np.uint32(places.size), places, blocks[places], given[whole * BLOCK :]
    return b"".join(part.tobytes() for part in parts)


def unpack(packed: Any, length: int) -> memoryview:
    """A payload of ``length`` bytes, which may be written to. ProtocolError if it is damaged."""
    given = memoryview(packed).cast("B")
    whole, rest = divmod(length, BLOCK)
    count = int(np.frombuffer(given[:4], "<u4")[0]) if given.nbytes >= 4 else -1
    if given.nbytes != 4 + (4 + BLOCK) * count + rest:
        raise ProtocolError(f"{given.nbytes} packed bytes for a payload of {length}")
    places = np.frombuffer(given[4 : 4 + 4 * count], "<u4")
    if count and int(places.max()) >= whole:
        raise ProtocolError(f"a packed block beyond the {length} bytes of its payload")
    payload = np.zeros(length, np.uint8)
    blocks = payload[: whole * BLOCK].reshape(whole, BLOCK)
    blocks[places] = np.frombuffer(given[4 + 4 * count :][: BLOCK * count], np.uint8).reshape(
        -1, BLOCK
    )
    payload[whole * BLOCK :] = np.frombuffer(given[given.nbytes - rest :], np.uint8)
    return payload.data

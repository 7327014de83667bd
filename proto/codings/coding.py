"""Coding: the interface of all compressed formats, implemented with numpy.

- A tensor is cut into blocks of equal length, and slices consist of whole blocks. Every block of a
  push has the same number of bytes, so slices and their owners follow from the tensor table.
- Servers add in float32 and encode the sum once for all readers. This reply may exceed a push.
- A block with an infinity or a NaN decodes to at least one element that is not finite.
- Equal values and seeds give equal bytes.

worker/tensors/device_codings.py implements the same formats with torch.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from enum import Enum, auto
from typing import Any, ClassVar, NamedTuple

import numpy as np

Array = np.ndarray[Any, Any]

TINY = np.float32(2.0**-110)
"""Blocks up to this magnitude are quantized to zeros, since their inverse scale would overflow."""

CHUNK_ELEMENTS = 1 << 16
"""Elements encoded at once: few calls, and the data stays in the cache."""

GOLDEN = 0x9E3779B1
"""Multiplying by it spreads consecutive integers over 32 bits."""


class ReplyLayout(Enum):
    """The format of a compressed sum that a server sends back."""

    BLOCKS = auto()  # blocks of the coding's ``reply_coding``
    SPARSE = auto()  # a uint16 count for each block; uint16 indices; float32 values
    DENSE = auto()  # float32 values


class Reply(NamedTuple):
    """The compressed sum of a slice. Replies of one layout can be concatenated field by field."""

    layout: ReplyLayout
    elements: int
    fields: tuple[Array, ...]


class Coding(ABC):
    """A compressed format that encodes every ``block`` elements in ``block_bytes`` bytes."""

    block: ClassVar[int]
    block_bytes: int
    wraps: ClassVar[bool] = False
    """Whether the last block is padded by repeating its elements, instead of with zeros."""
    chooses: ClassVar[bool] = False
    """Whether a push holds only the elements of largest magnitude."""

    @abstractmethod
    def encode(self, numbers: Array, seed: int) -> Array:
        """Encode rows of float32 as rows of bytes. Random codings seed row i with ``seed + i``."""

    @abstractmethod
    def decode_into(self, coded: Array, out: Array) -> None:
        """Decode rows of bytes to the rows of a contiguous float32 array."""

    def decode(self, coded: Array) -> Array:
        """Decode rows of bytes to new rows of float32."""
        out = np.empty((len(coded), self.block), "f4")
        self.decode_into(coded, out)
        return out

    def adapt_to_feedback(self) -> Coding:
        """Return the variant of this coding to use with error feedback."""
        return self

    @property
    def reply_coding(self) -> Coding:
        """The compression format of servers' sums. Its block size divides this format's."""
        return self

    def valid(self, coded: Array) -> bool:
        """Return whether compressed blocks received from another process are well formed."""
        return True

    def valid_sum(self, payload: Array | memoryview, blocks: int) -> bool:
        """Return whether the payload is a well-formed compressed sum of ``blocks`` blocks.

        A worker's I/O thread calls this for each slice, so it must not release the GIL.
        """
        coding = self.reply_coding
        return payload.nbytes == blocks * self.block // coding.block * coding.block_bytes

    def add(self, coded: Array, total: Array) -> None:
        """Decompress blocks and add their values to ``total``."""
        np.add(total, self.decode(coded), out=total)

    def encode_partial(self, total: Array, first: Array) -> Array:
        """Compress a sum over some of the ranks in the format that workers send.

        ``first`` is the first compressed contribution to the sum.
        """
        return self.encode(total, 0).reshape(-1)

    def encode_sum(self, total: Array) -> Array:
        """Encode float32 blocks of a sum for the server's reply."""
        return self.encode(total, 0)

    def reply(self, total: Array, first: Array) -> Array:
        """Encode the sum of all ranks as a flat payload. ``first`` is its first contribution."""
        coding = self.reply_coding
        blocks, rows = total.reshape(-1, coding.block), 4 * CHUNK_ELEMENTS // coding.block
        starts = range(0, max(len(blocks), 1), rows)
        parts = [coding.encode_sum(blocks[at : at + rows]) for at in starts]
        return (parts[0] if len(parts) == 1 else np.concatenate(parts)).reshape(-1)

    def split_reply(self, payload: Array) -> Reply:
        """Split a valid reply into its fields, without decoding or copying them."""
        coding = self.reply_coding
        return Reply(
            ReplyLayout.BLOCKS, payload.size // coding.block_bytes * coding.block, (payload,)
        )

    def read(self, payload: Array, out: Array | None = None) -> Array:
        """Decode a valid reply to rows of float32, in the flat array ``out`` if it is given."""
        reply = self.split_reply(payload)
        total = np.empty(reply.elements, "f4") if out is None else out
        self.decode_reply(reply, total)
        return total.reshape(-1, self.block)

    def decode_reply(self, reply: Reply, total: Array) -> None:
        """Decode the fields of a valid reply to the flat float32 array ``total``."""
        layout, elements, fields = reply
        if layout is ReplyLayout.BLOCKS:
            coding = self.reply_coding
            coding.decode_into(
                fields[0].reshape(-1, coding.block_bytes), total.reshape(-1, coding.block)
            )
        elif layout is ReplyLayout.DENSE:
            total[:] = fields[0].view("<f4")
        else:
            starts = np.repeat(np.arange(0, elements, self.block), fields[0].view("<u2"))
            total.view(np.uint8).fill(0)
            total[starts + fields[1].view("<u2")] = fields[2].view("<f4")


def make_block_seeds(blocks: int, seed: int) -> Array:
    """Return a column with a uint32 seed for each block."""
    rows = np.arange(blocks, dtype="u4")[:, None]
    seeds: Array = (rows + np.uint32(seed & 0xFFFFFFFF)) * np.uint32(GOLDEN)
    return seeds


def max_magnitudes(numbers: Array) -> Array:
    """Return the largest magnitude of each block, or NaN. Comparing the bits is faster."""
    magnitudes = (numbers.view("u4") & np.uint32(0x7FFFFFFF)).reshape(-1)
    bits: Array = np.maximum.reduceat(magnitudes, np.arange(0, numbers.size, numbers.shape[1]))
    return bits.view("f4")


def normalize_blocks(numbers: Array, limit: float) -> tuple[Array, Array]:
    """Scale each block to a largest magnitude of ``limit``. Also returns the inverse factors."""
    top, size = max_magnitudes(numbers), np.float32(limit)
    with np.errstate(all="ignore"):
        return numbers * np.where(top > TINY, size / top, np.float32(0))[:, None], top / size


def allocate_blocks(head: Array, size: int) -> tuple[Array, Array]:
    """Allocate blocks that begin with a float32 each. Returns them and a view of their bodies."""
    coded = np.empty((len(head), 4 + size), np.uint8)
    coded[:, :4] = head.astype("<f4", copy=False).view(np.uint8).reshape(-1, 4)
    return coded, coded[:, 4:]


def with_head(head: Array, body: Array) -> Array:
    """Prepend a float32 to each row of bytes."""
    coded, rest = allocate_blocks(head, body.shape[1])
    rest[:] = body
    return coded


def head_of(coded: Array) -> Array:
    """Return the float32 header of each compressed block, as a column."""
    found: Array = np.ascontiguousarray(coded[:, :4]).view("<f4")
    return found

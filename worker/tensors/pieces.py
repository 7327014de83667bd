"""Pieces of a sum that wait for the rest of their tensor, so that they are converted together.

A call of torch or numpy releases the GIL, and beside a thread that runs Python it takes 5 ms to get
it back. Merging releases it at most once for each batch, however many pieces there are.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np

from gradsum.proto.codings.coding import Coding, Reply

BATCH_ELEMENTS: Final = 1 << 22
"""Elements up to which pieces are merged. It bounds the temporary memory of a conversion."""


class Piece(NamedTuple):
    """A part of a sum in wire format, which begins at byte ``offset`` of the tensor's payload.

    ``data`` is None if the bytes have been copied to their place in the destination.
    """

    offset: int
    nbytes: int
    divisor: int
    exponent: int
    data: bytes | None


def merge_pieces(pieces: Sequence[Piece], itemsize: int) -> Iterator[Piece]:
    """Merge adjacent pieces of an uncompressed sum that have the same divisor and exponent."""
    groups: list[list[Piece]] = []
    expected, limit = None, BATCH_ELEMENTS * itemsize
    for piece in sorted(pieces, key=lambda piece: piece.offset):
        stop, kind = piece.offset + piece.nbytes, (piece.divisor, piece.exponent)
        if (piece.offset, kind) != expected or stop - groups[-1][0].offset > limit:
            groups.append([])
        groups[-1].append(piece)
        expected = stop, kind
    for group in groups:
        yield group[0]._replace(
            nbytes=sum(piece.nbytes for piece in group),
            data=b"".join(piece.data for piece in group if piece.data) or None,
        )


class ReplyBatch:
    """Adjacent slices of a compressed sum that have the same layout and divisor.

    Attributes:
        start: The index of their first element in the tensor.
        fields: For each field of the layout, the bytes of every slice.
    """

    def __init__(self, start: int, divisor: int, first: Reply) -> None:
        self.start = start
        self.divisor = divisor
        self.layout = first.layout
        self.elements = first.elements
        self.fields = [[field.data] for field in first.fields]

    def add_reply(self, start: int, divisor: int, reply: Reply) -> bool:
        """Append a slice's sum. Return False if it does not continue the batch or does not fit."""
        if (start, divisor, reply.layout) != (
            self.start + self.elements,
            self.divisor,
            self.layout,
        ):
            return False
        if self.elements + reply.elements > BATCH_ELEMENTS:
            return False
        self.elements += reply.elements
        for parts, field in zip(self.fields, reply.fields, strict=True):
            parts.append(field.data)
        return True

    def join_replies(self) -> Reply:
        """Return the slices as one reply."""
        joined = (parts[0] if len(parts) == 1 else b"".join(parts) for parts in self.fields)
        return Reply(self.layout, self.elements, tuple(np.frombuffer(f, np.uint8) for f in joined))


def batch_replies(pieces: Sequence[Piece], coding: Coding) -> list[ReplyBatch]:
    """Group the pieces of a compressed sum into batches that can be decoded at once."""
    batches: list[ReplyBatch] = []
    for piece in sorted(pieces, key=lambda piece: piece.offset):
        start = piece.offset // coding.block_bytes * coding.block
        reply = coding.split_reply(np.frombuffer(piece.data or b"", np.uint8))
        if not batches or not batches[-1].add_reply(start, piece.divisor, reply):
            batches.append(ReplyBatch(start, piece.divisor, reply))
    return batches

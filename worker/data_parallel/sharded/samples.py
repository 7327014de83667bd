"""Recognizes a gathered piece by a sample of its numbers. No I/O.

Addresses are recycled and the order of calls varies, so neither identifies a piece. The distance of
two samples is the number of bits in the differences of their numbers.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

Bytes = np.ndarray[Any, np.dtype[np.uint8]]

NUMBERS: Final = 64  # in a sample
MAX_COMPARED: Final = 128  # samples for one piece

_POSITIONS: Final = np.arange(1, NUMBERS + 1) * 0.6180339887 % 1  # follow no row or column
_STEPS: Final = np.arange(1 << 16).astype(np.int16).astype(np.float32)
_DISTANCES: Final = np.minimum(np.frexp(_STEPS)[1], 7).astype(np.uint8)
"""The bits in the difference of two 16-bit numbers, up to 7. Unrelated ones average over 6."""
_SIMILAR: Final = 5.25 * NUMBERS
_NOISE: Final = 8  # a distance that a few weights can cover by changing back


@dataclass(eq=False, slots=True)
class Sampled:
    """What an index knows of a piece."""

    sample: bytes
    former: bytes = b""  # the samples before its last changes
    slot: int = 0

    def is_return(self, sample: bytes, distance: int) -> bool:
        """Return whether a sample at this distance is much nearer to an earlier state."""
        return bool(self.former) and 2 * _find_nearest(self.former, sample)[1] + _NOISE <= distance


def draw_sample(data: Bytes, width: int) -> bytes:
    """Return the upper 16 bits of a few numbers."""
    sample: Bytes = data.take(_locate_sample(data.size, width))
    return sample.tobytes()


@functools.lru_cache(256)
def _locate_sample(nbytes: int, width: int) -> np.ndarray[Any, np.dtype[np.intp]]:
    starts = (_POSITIONS * (nbytes // width)).astype(np.intp) * width
    return np.stack([starts + width - 2, starts + width - 1], axis=1)


def _find_nearest(samples: bytes, sample: bytes) -> tuple[int, int]:
    """Return the index of the most similar sample, and its distance."""
    numbers = np.frombuffer(sample, np.uint16)
    rows = np.frombuffer(samples, np.uint16).reshape(-1, NUMBERS)
    distances = _DISTANCES.take(rows - numbers).sum(axis=1)
    index = int(distances.argmin())
    # Common zeros do not make sparse tensors similar.
    return index, int(distances[index]) * NUMBERS // max(int(np.count_nonzero(numbers)), 1)


def _hash_locally(sample: bytes) -> Bytes:
    """Return a locality-sensitive hash, whose bits say which numbers exceed their successors."""
    numbers = np.frombuffer(sample + sample[:2], np.uint16)
    return np.packbits(numbers[:-1] > numbers[1:])


class Index[Piece: Sampled]:
    """The ``pieces`` of one kind, whose samples all differ."""

    def __init__(self) -> None:
        self.pieces: list[Piece] = []
        self._by_sample: dict[bytes, Piece] = {}
        self._hashes: Bytes = np.empty((NUMBERS // 8, 1), np.uint8)  # a column for each slot

    def find(self, sample: bytes) -> tuple[Piece | None, int]:
        """Return the piece that is most similar to a sample, if any is, and its distance."""
        if sample in self._by_sample:
            return self._by_sample[sample], 0
        pieces = self.pieces
        if len(pieces) > MAX_COMPARED:
            is_equal = self._hashes[:, : len(pieces)] == _hash_locally(sample)[:, None]
            votes = is_equal.view(np.uint8).sum(axis=0, dtype=np.uint8)
            slots = np.flatnonzero(votes > 0)
            best = slots[votes[slots].argsort(kind="stable")[-MAX_COMPARED:]]
            pieces = [pieces[slot] for slot in best.tolist()]
        if not pieces:
            return None, 0
        index, distance = _find_nearest(b"".join([piece.sample for piece in pieces]), sample)
        return (pieces[index], distance) if distance <= _SIMILAR else (None, 0)

    def add(self, piece: Piece) -> None:
        """Make a piece findable."""
        piece.slot = len(self.pieces)
        if piece.slot == self._hashes.shape[1]:
            self._hashes = np.tile(self._hashes, 2)
        self._hashes[:, piece.slot] = _hash_locally(piece.sample)
        self._by_sample[piece.sample] = piece
        self.pieces.append(piece)

    def remove(self, piece: Piece) -> None:
        """Forget a piece, and move the last one to its slot."""
        del self._by_sample[piece.sample]
        last = self.pieces.pop()
        if last is not piece:
            self._hashes[:, piece.slot] = self._hashes[:, last.slot]
            self.pieces[piece.slot], last.slot = last, piece.slot

    def update(self, piece: Piece, sample: bytes, history: int) -> None:
        """Give a piece a new sample, and keep ``history`` former ones."""
        self.remove(piece)
        piece.former = (piece.former + piece.sample)[-history * len(sample) :]
        piece.sample = sample
        self.add(piece)

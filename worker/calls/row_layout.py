"""The sizes of the buffers in a sparse sum, on which all ranks must agree.

They depend only on the sum of the ranks' headers, never on this rank's view of the membership,
which differs between ranks after a loss. A tensor name has one shape (I1), so sizes are rounded to
classes, eight per power of two, which bounds the number of names.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np

from gradsum.proto.limits import MAX_RANKS

Array: TypeAlias = np.ndarray[Any, Any]

MIN_STEP_BYTES: Final = 4 << 10
"""The smallest difference between two buffer sizes."""
MAX_PADDING_BYTES: Final = 16 << 10
"""Padding above this costs more than a second sum for the last rows."""
MAX_ROWS: Final = 1 << 40
"""More rows than one rank can hold in a gradient."""


def find_class(count: int) -> int:
    """Return the number of the smallest size class that holds ``count``."""
    shift = max(count.bit_length() - 4, 0)
    return 8 * shift + -(-count >> shift)


def class_size(number: int) -> int:
    """Return the largest count in a size class."""
    return number if number < 16 else (8 + number % 8) << (number // 8 - 1)


_FIRST_RANK_CLASS: Final = 1
_FIRST_ROW_CLASS: Final = _FIRST_RANK_CLASS + find_class(MAX_RANKS) + 1
HEADER_LENGTH: Final = _FIRST_ROW_CLASS + find_class(MAX_ROWS) + 1


class Header(NamedTuple):
    """What one rank contributes to a sparse sum or, after summing, the maximum over all ranks.

    Attributes:
        dense: Whether the tensor is dense.
        slots: One more than the rank.
        rows: The number of distinct rows.
    """

    dense: bool
    slots: int
    rows: int

    def encode(self) -> Array:
        """Return one-hot vectors of the size classes, whose sum over ranks shows the largest."""
        counts = np.zeros(HEADER_LENGTH, np.int32)
        counts[0] = self.dense
        counts[_FIRST_RANK_CLASS + find_class(self.slots)] = 1
        counts[_FIRST_ROW_CLASS + find_class(self.rows)] = 1
        return counts

    @classmethod
    def decode(cls, counts: Array) -> Header:
        """Return upper bounds for all ranks whose headers are in the sum ``counts``."""
        slots, rows = (
            class_size(int(part.nonzero()[0].max(initial=0)))
            for part in (counts[_FIRST_RANK_CLASS:_FIRST_ROW_CLASS], counts[_FIRST_ROW_CLASS:])
        )
        return cls(bool(counts[0]), slots, rows)


def split_rows(count: int, row_bytes: int) -> tuple[int, ...]:
    """Return the rows of one or two buffers that together hold ``count`` rows.

    The padding is at most MAX_PADDING_BYTES, or 1/64 of the rows.
    """
    least = 1 << ((MIN_STEP_BYTES - 1) // max(row_bytes, 1)).bit_length()
    step = max(1 << max(count.bit_length() - 4, 0), least)
    whole = _round_up(count, step)
    tail = _round_up(count % step, max(step // 8, 1))
    if (whole - count) * row_bytes <= MAX_PADDING_BYTES or tail == step:
        return (whole,)
    return whole - step, tail


def _round_up(count: int, step: int) -> int:
    return -(-count // step) * step

"""The sizes of the buffers in a sparse sum, on which all ranks must agree.

They depend only on the sum of the ranks' headers, never on this rank's view of the membership,
which differs between ranks after a loss. A tensor name has one shape (I1), so sizes are rounded to
classes, eight per power of two, which bounds the number of names.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np

from gradsum.proto.limits import MAX_RANKS

type Array = np.ndarray[Any, Any]

MIN_STEP_BYTES: Final = 1 << 10
"""The smallest difference between two buffer sizes."""
MAX_PADDING_BYTES: Final = 2 << 10
"""With more padding than this, the last rows get a buffer of their own."""
MIN_PART_BYTES: Final = 512 << 10
"""Smaller parts of a block cost more CPU time than they save on the links."""
MAX_ROWS: Final = 1 << 40
"""More rows than one rank can hold in a gradient."""


def find_class(count: int) -> int:
    """Return the number of the smallest size class that holds ``count``."""
    shift = max(count.bit_length() - 4, 0)
    return 8 * shift + -(-count >> shift)


def class_size(number: int) -> int:
    """Return the largest count in a size class."""
    return number if number < 16 else (8 + number % 8) << (number // 8 - 1)


_FIRST_RANK_CLASS: Final = 2
_FIRST_ROW_CLASS: Final = _FIRST_RANK_CLASS + find_class(MAX_RANKS) + 1
HEADER_LENGTH: Final = _FIRST_ROW_CLASS + find_class(MAX_ROWS) + 1


class Header(NamedTuple):
    """What one rank contributes to a sparse sum or, after summing, the maximum over all ranks.

    Attributes:
        dense: Whether the tensor is dense.
        remote: Whether the rows cross a network.
        slots: One more than the rank.
        rows: An upper bound on the number of distinct rows.
    """

    dense: bool
    remote: bool
    slots: int
    rows: int

    def encode(self) -> Array:
        """Return one-hot vectors of the size classes, whose sum over ranks shows the largest."""
        counts = np.zeros(HEADER_LENGTH, np.int32)
        counts[:_FIRST_RANK_CLASS] = self.dense, self.remote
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
        return cls(bool(counts[0]), bool(counts[1]), slots, rows)


def split_rows(count: int, row_bytes: int) -> tuple[int, ...]:
    """Return the rows of one or two buffers that together hold ``count`` rows.

    The padding is at most MAX_PADDING_BYTES, or 1/128 of the rows.
    """
    least = 1 << ((MIN_STEP_BYTES - 1) // max(row_bytes, 1)).bit_length()
    step = max(1 << max(count.bit_length() - 4, 0), least)
    whole = _round_up(count, step)
    tail = _round_up(count % step, max(step // 16, least))
    if (whole - count) * row_bytes <= MAX_PADDING_BYTES or tail == step:
        return (whole,)
    return whole - step, tail


def spread_rows(sizes: tuple[int, ...], row_bytes: int) -> tuple[int, ...]:
    """Cut the first buffer of ``split_rows`` into at most eight parts, for as many servers."""
    least = 1 << ((MIN_PART_BYTES - 1) // max(row_bytes, 1)).bit_length()
    part = max(1 << max(sizes[0].bit_length() - 3, 0), least)
    count, rest = divmod(sizes[0], part)
    return tuple(size for size in (*[part] * count, rest, *sizes[1:]) if size)


class Union(NamedTuple):
    """The rows that any rank has used.

    Attributes:
        indices: In ascending order.
        places: The position of each row in the block of values, or None for the same order.
    """

    indices: Array
    places: Array | None = None


def merge_slots(slots: Array, width: int, *, grouped: bool) -> Union:
    """Return the union of the ranks' slots, which hold ``width`` indices plus 1, or zeros.

    With ``grouped``, the block has the rows of several ranks first, then those of each single rank.
    A rank then has nothing to push for most parts of the block.
    """
    if not grouped:
        ordered = np.sort(slots)
        return Union(ordered[np.diff(ordered, prepend=0) != 0].astype(np.int64) - 1)
    order = np.argsort(slots)
    ordered = slots[order]
    firsts = np.flatnonzero(np.diff(ordered, prepend=0))
    shared = np.diff(firsts, append=len(slots)) > 1
    groups = np.where(shared, 0, order[firsts] // width + 1).astype(np.uint16)
    places = np.empty(len(firsts), np.int64)
    places[np.argsort(groups, kind="stable")] = np.arange(len(firsts))
    return Union(ordered[firsts].astype(np.int64) - 1, places)


def _round_up(count: int, step: int) -> int:
    return -(-count // step) * step

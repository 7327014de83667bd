"""Lets a job use any number of lengths with a bounded number of tensor names.

A name has one shape (I1), and every member keeps it until the job ends. So only the first lengths
get names of their own. A later one is cut into common lengths, or padded to one.
"""

from __future__ import annotations

import threading
from collections.abc import Hashable
from typing import Final

MAX_NAMES: Final = 4096
"""The names that one budget has for exact lengths."""

_MIN_PADDED: Final = 128


class NameBudget:
    """Decides which kinds of calls get names of their own: the first that fit.

    Servers keep a record for each slice of a name, so the bytes are limited as well.
    """

    def __init__(self, max_bytes: int = 0) -> None:
        self._admitted: set[Hashable] = set()
        self._names_left = MAX_NAMES
        self._bytes_left = max_bytes
        self._lock = threading.Lock()

    def admit(self, kind: Hashable, names: int, nbytes: int = 0) -> bool:
        """Return whether a kind has its ``names``, of ``nbytes`` in all. Its answer stays."""
        with self._lock:
            if kind in self._admitted:
                return True
            if names > self._names_left or nbytes > self._bytes_left:
                return False
            self._admitted.add(kind)
            self._names_left -= names
            self._bytes_left -= nbytes
            return True


def split_length(count: int) -> list[int]:
    """Return common lengths that add up to ``count``, the largest first.

    They are its digits: two in base 256, so that small sums have few parts, and then in base 16.
    Lengths below 2**32 thus share 570 of them.
    """
    parts, unit = [], 1
    while count:
        base = 256 if unit < 1 << 16 else 16
        count, digit = divmod(count, base)
        if digit:
            parts.append(digit * unit)
        unit *= base
    return parts[::-1]


def pad_length(count: int) -> int:
    """Return the next common length. There are two for each power of two, and zeros condense."""
    unit = 1 << max(count.bit_length() - 2, 0)
    return max(-(-count // unit) * unit, _MIN_PADDED)

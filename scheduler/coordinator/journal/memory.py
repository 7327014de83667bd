"""A journal's bytes in a memfd of a launcher, which restarts the coordinator but needs no disk.

A memfd cannot be replaced by a rename. So it begins with the range of the valid bytes, and every
change is written outside of that range before one small write moves it.
"""

from __future__ import annotations

import os
import struct
from typing import Final

_RANGE: Final = struct.Struct("<QQ")


class MemoryLog:
    """The valid bytes of an open memfd. A change is whole or absent if its process is killed."""

    def __init__(self, file: int) -> None:
        self._file = file
        found = os.pread(file, _RANGE.size, 0)
        self._start, self._end = _RANGE.unpack(found) if found else (_RANGE.size, _RANGE.size)

    def read(self) -> bytes:
        """Return the valid bytes."""
        return os.pread(self._file, self._end - self._start, self._start)

    def append(self, data: bytes) -> int:
        """Add ``data``, and return its length."""
        self._commit(self._start, self._end, data)
        return len(data)

    def replace(self, data: bytes) -> int:
        """Make ``data`` the only content, and return its length."""
        fits_before = _RANGE.size + len(data) <= self._start
        start = _RANGE.size if fits_before else self._end
        self._commit(start, start, data)
        os.ftruncate(self._file, self._end)
        return len(data)

    def _commit(self, start: int, offset: int, data: bytes) -> None:
        if not os.fstat(self._file).st_size:
            os.pwrite(self._file, _RANGE.pack(self._start, self._end), 0)
        view = memoryview(data)
        while view:
            written = os.pwrite(self._file, view, offset)
            view, offset = view[written:], offset + written
        os.pwrite(self._file, _RANGE.pack(start, offset), 0)
        self._start, self._end = start, offset

"""Reads the kernel's small files without releasing the GIL.

Python releases it in every system call, and beside a thread that runs Python it takes 5 ms to get
it back. A worker's I/O thread reads these files for each heartbeat, and they never block.
"""

from __future__ import annotations

import ctypes
import os
from typing import Final

_libc: Final = ctypes.PyDLL(None)
_libc.read.argtypes = (ctypes.c_int, ctypes.c_char_p, ctypes.c_size_t)
_libc.read.restype = ctypes.c_ssize_t
_Line: Final = ctypes.c_char * 512  # a type that nothing holds is cyclic garbage


def read_numbers(path: os.PathLike[str] | str) -> list[int]:
    """Return the non-negative integers in a file's first line, or none if it cannot be read."""
    descriptor = _libc.open(os.fsencode(path), os.O_RDONLY | os.O_CLOEXEC)
    if descriptor < 0:
        return []
    buffer = _Line()
    nbytes = _libc.read(descriptor, buffer, len(buffer))
    _libc.close(descriptor)
    line = buffer.raw[: max(nbytes, 0)].partition(b"\n")[0]
    return [int(word) for word in line.split() if word.isdigit()]

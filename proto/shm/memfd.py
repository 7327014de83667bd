"""Anonymous files in memory, and their seals.

A Python that was built against an old glibc, such as conda-forge's, has neither
``os.memfd_create`` nor these constants. They are the same on all of Linux's architectures.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
from typing import Final

_CLOEXEC, _ALLOW_SEALING = 0x1, 0x2
_NOEXEC_SEAL: Final = 0x8  # Linux 6.3; some systems refuse a memfd without it
_ADD_SEALS, _GET_SEALS = 1033, 1034
_SEAL_SEAL, _SEAL_SHRINK, _SEAL_GROW = 0x1, 0x2, 0x4
_SEAL_FUTURE_WRITE: Final = 0x10  # Linux 5.1


def create() -> int:
    """Create a memfd that can be sealed, and return its descriptor. Raise OSError on failure."""
    call = getattr(os, "memfd_create", _call_libc)
    try:
        return call("gradsum", _CLOEXEC | _ALLOW_SEALING | _NOEXEC_SEAL)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    return call("gradsum", _CLOEXEC | _ALLOW_SEALING)


def _call_libc(name: str, flags: int) -> int:
    function = getattr(ctypes.CDLL(None, use_errno=True), "memfd_create", None)
    if function is None:
        raise OSError(errno.ENOSYS, "memfd_create needs glibc 2.27 or newer")
    descriptor: int = function(name.encode(), flags)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def seal(descriptor: int) -> None:
    """Fix the size of a memfd, and forbid new writable mappings."""
    seals = _SEAL_SHRINK | _SEAL_GROW | _SEAL_SEAL
    try:
        fcntl.fcntl(descriptor, _ADD_SEALS, seals | _SEAL_FUTURE_WRITE)
    except OSError:  # an older kernel; peers map the segment read-only anyway
        fcntl.fcntl(descriptor, _ADD_SEALS, seals)


def can_shrink(descriptor: int) -> bool:
    """Return whether a memfd can still be truncated. Raise OSError for any other file."""
    return not fcntl.fcntl(descriptor, _GET_SEALS) & _SEAL_SHRINK


def create_path() -> str:
    """Create a memfd that lasts as long as this process, and return its path for others.

    Raises:
        OSError: If the system has no memfds, or does not let other processes open this one's.
    """
    folder = f"/proc/{os.readlink('/proc/self')}/fd"
    if os.stat(folder).st_uid != os.geteuid():  # as for a program with file capabilities
        raise OSError(errno.EACCES, os.strerror(errno.EACCES), folder)
    return f"{folder}/{create()}"

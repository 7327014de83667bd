"""The end of a process with that of its parent, however that comes. Linux only."""

from __future__ import annotations

import ctypes
import os
import signal
from typing import Final

_PR_SET_PDEATHSIG: Final = 1
_prctl: Final = ctypes.CDLL(None).prctl  # not to be looked up between fork and exec


def end_with_parent(parent: int, number: int = signal.SIGKILL) -> None:
    """Call this first in a new process of ``parent``: it will get this signal from the kernel. If
    the parent has ended already, it exits."""
    _prctl(_PR_SET_PDEATHSIG, int(number), 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)

"""Lets a launcher decide when SIGTERM reaches its daemons.

A scheduler such as Slurm signals all processes of a machine at once, but workers need their service
to finish a step and save. So a daemon starts with SIGTERM blocked, until its launcher releases it.
"""

from __future__ import annotations

import os
import re
import signal
from contextlib import suppress
from pathlib import Path
from typing import Final

_RELEASE: Final = signal.SIGRTMAX


def hold_sigterm() -> None:
    """Block SIGTERM in this thread, in the threads that it starts, and across ``exec``."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def accept_release() -> None:
    """Unblock SIGTERM in the main thread when ``release_sigterm`` is called for this process."""
    signal.signal(_RELEASE, lambda *_: signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM]))


def release_sigterm(pid: int) -> None:
    """Deliver SIGTERM to a process that holds it."""
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
        os.kill(pid, _RELEASE)


def has_signal(pid: int, field: str, number: int) -> bool:
    """Return whether a signal is in a mask of ``/proc/PID/status``, such as SigCgt or ShdPnd."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:  # it has exited
        return False
    mask = re.search(rf"^{field}:\s*(\w+)", status, re.MULTILINE)
    return mask is not None and bool(int(mask[1], 16) >> (number - 1) & 1)

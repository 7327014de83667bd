"""Writes a worker's flight record on SIGUSR1, without claiming the signal in Python.

Frameworks install a handler only if ``signal.getsignal`` reports none, as Lightning does to requeue
Slurm jobs. So faulthandler catches the signal below Python and writes to a pipe, even while the
script is in C code. A handler that the program installs, earlier or later, takes precedence. If the
default action is restored, ours is reinstalled within a second, since the default terminates the
process. Forked children ignore the signal.
"""

from __future__ import annotations

import ctypes
import faulthandler
import os
import select
import signal
import threading
import time
from collections.abc import Callable
from typing import Final

POLL_INTERVAL: Final = 1.0
"""Seconds between checks for whether the default signal action has been restored."""

WRITE_DELAY: Final = 0.05
"""Seconds to wait for faulthandler to finish writing to the pipe."""

_DEFAULT: Final = bytes(8)  # a struct sigaction begins with the handler
_sigaction: Final = ctypes.CDLL(None).sigaction  # each CDLL is a reference cycle
_Action: Final = ctypes.c_char * 256  # larger than struct sigaction on any platform


class RecordSignal:
    """Runs a callback on SIGUSR1. Create only one instance per process."""

    def __init__(self) -> None:
        self._callback: Callable[[str], None] = lambda reason: None
        self._ours = b""
        self._process = 0
        self._writer = -1

    def install(self, record: Callable[[str], None]) -> None:
        """Call ``record`` on a background thread whenever SIGUSR1 arrives."""
        self._callback = record
        if self._process != os.getpid() and _action() in (_DEFAULT, self._ours[:8]):
            self._listen()

    def _listen(self) -> None:
        if not self._process:
            os.register_at_fork(after_in_child=self._detach_pipe)
        self._process = os.getpid()
        reader, self._writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        faulthandler.register(signal.SIGUSR1, file=self._writer, all_threads=False)
        self._ours = _replace(None)
        threading.Thread(
            target=self._run, args=(reader,), name="gradsum-signal", daemon=True
        ).start()

    def _run(self, reader: int) -> None:
        poll = select.poll()
        poll.register(reader, select.POLLIN)
        while True:
            if poll.poll(POLL_INTERVAL * 1000):
                time.sleep(WRITE_DELAY)
                os.read(reader, 1 << 16)
                self._callback("SIGUSR1")
            if _action() == _DEFAULT:
                former = _replace(self._ours)
                if former[:8] != _DEFAULT:  # another handler was installed concurrently
                    _replace(former)

    def _detach_pipe(self) -> None:
        """Redirect a forked child's signal pipe to /dev/null, so it cannot trigger the parent."""
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, self._writer, inheritable=False)
        os.close(nowhere)


def _action() -> bytes:
    """Return the address of the C-level SIGUSR1 handler."""
    return _replace(None)[:8]


def _replace(action: bytes | None) -> bytes:
    """Install ``action`` for SIGUSR1, unless it is None, and return the previous sigaction."""
    former = _Action()
    _sigaction(int(signal.SIGUSR1), action, former)
    return former.raw

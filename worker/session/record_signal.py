"""RecordSignal: SIGUSR1 asks a worker for its flight record, and stays free for whoever wants it.

Frameworks take this signal only where ``signal.getsignal`` says that nobody has: Lightning does, to
have Slurm queue a job again. So it is heard below Python's handlers, by faulthandler, which writes
into a pipe, also while the script is in C code. Rules: a handler of the program's own, set before
or after, replaces ours; when the default comes back, so does ours within a second, since the
default would end the process. Forked children hear nothing.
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
"""Seconds between looks whether the default has come back."""

WRITE_DELAY: Final = 0.05
"""Seconds in which faulthandler has written all pieces of its text."""

_DEFAULT: Final = bytes(8)  # a struct sigaction begins with the handler


class RecordSignal:
    """One a process. ``answer`` says who answers."""

    def __init__(self) -> None:
        self._callback: Callable[[str], None] = lambda reason: None
        self._ours = b""
        self._process = 0
        self._writer = -1

    def install(self, record: Callable[[str], None]) -> None:
        """From now on the signal calls ``record``, by a thread of its own."""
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
                if former[:8] != _DEFAULT:  # somebody has taken it at this very moment
                    _replace(former)

    def _detach_pipe(self) -> None:
        """In a forked child: the pipe is the parent's."""
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, self._writer, inheritable=False)
        os.close(nowhere)


def _action() -> bytes:
    """What the kernel calls at the signal, whoever has set it."""
    return _replace(None)[:8]


def _replace(action: bytes | None) -> bytes:
    """The struct sigaction that was in force; ``action`` takes its place."""
    former = ctypes.create_string_buffer(256)  # larger than any
    ctypes.CDLL(None).sigaction(int(signal.SIGUSR1), action, former)
    return former.raw

"""SIGTERM to a worker. In a job that may shrink this process leaves and the others go on (E6); in
one that writes a trace it ends, and the trace is written first.

Rules: a program that handles the signal itself is left alone; one that calls our handler from its
own decides how it ends. The first SIGTERM lets the training thread come to its next step, where it
ends with exit code 0 and its sums in; the second ends it at once, as does whoever waits no longer.
The newest session of a process has the signal. Forked children (loaders of data, pools) are no
workers: SIGTERM ends them as it ends any process.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType

from gradsum.tracing.trace import Trace
from gradsum.worker.session.session import Session


class _SigtermHandler:
    """A worker does ``act``, which says whether it goes on. The next signal ends it."""

    def __init__(self, act: Callable[[], bool]) -> None:
        self._act = act
        self._pid = os.getpid()

    def __call__(self, number: int, frame: FrameType | None) -> None:
        goes_on = os.getpid() == self._pid and self._act()
        in_force: object = signal.getsignal(number)
        if in_force is not self:
            return
        if goes_on and os.getpid() == 1:  # the kernel spares process 1 of a container the default
            self._act = lambda: False
            return
        signal.signal(number, signal.SIG_DFL)
        if not goes_on:
            os.kill(os.getpid(), number)
            os._exit(128 + number)  # process 1 is still here


def leave_on_sigterm(session: Session) -> None:
    """Leave in peace at the first SIGTERM; from the main thread only."""

    def leave() -> bool:
        if session.closed:
            return False
        session.leave_soon()
        return True

    _handle(_SigtermHandler(leave))


def write_on_sigterm(trace: Trace) -> None:
    """Let SIGTERM end this process as before, after the file is written; from the main thread only.
    A program that handles the signal itself ends in its own way, and Python's exit writes it."""

    def write() -> bool:
        trace.write()
        return False

    _handle(_SigtermHandler(write))


def _handle(handler: _SigtermHandler) -> None:
    """In the place of an earlier session's, unless the program handles the signal itself."""
    if threading.current_thread() is not threading.main_thread():
        return
    former = signal.getsignal(signal.SIGTERM)
    if former is signal.SIG_DFL or isinstance(former, _SigtermHandler):
        signal.signal(signal.SIGTERM, handler)

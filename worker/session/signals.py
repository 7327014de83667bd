"""SIGTERM handling for workers: leave an elastic job gracefully (E6), or write the trace and exit.

In an elastic job, the first SIGTERM lets training reach the next step, where the process exits with
code 0 and all its sums received. A second one terminates it immediately, unless the launcher has
sent one of the two: a scheduler may signal all processes of a machine.

A program's own handler is never replaced; if it calls ours, it decides how to exit. The newest
session receives the signal. Forked children, such as DataLoader workers, terminate as usual.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType

from gradsum.tracing.trace import Trace
from gradsum.worker.session.drain import Handler
from gradsum.worker.session.save_report import save_report
from gradsum.worker.session.session import Session


class _SigtermHandler(Handler):
    """Runs ``act`` on SIGTERM, then terminates the process unless it returned True.

    The first signal waits for a save that is running. A second one terminates the process, unless
    ``is_echo`` returns True.
    """

    def __init__(self, act: Callable[[], bool], is_echo: Callable[[], bool] | None = None) -> None:
        self._act, self._is_echo = act, is_echo
        self._pid = os.getpid()
        self._has_run = False

    def __call__(self, number: int, frame: FrameType | None) -> None:
        goes_on = os.getpid() == self._pid and self._act()
        in_force: object = signal.getsignal(number)
        if in_force is not self:
            return
        if not goes_on and not self._has_run and save_report.hold_signal():
            return
        self._has_run = True
        if goes_on and self._is_echo is not None:
            self._act = self._is_echo
            return
        if goes_on and os.getpid() == 1:  # the default action does not apply to PID 1
            self._act = lambda: False
            return
        signal.signal(number, signal.SIG_DFL)
        if not goes_on:
            os.kill(os.getpid(), number)
            os._exit(128 + number)  # reached only as PID 1


def leave_on_sigterm(session: Session, is_echo: Callable[[], bool] | None = None) -> None:
    """Make the first SIGTERM leave the job gracefully. Has no effect outside the main thread."""

    def leave() -> bool:
        if session.closed:
            return False
        session.leave_soon()
        return True

    _handle(_SigtermHandler(leave, is_echo))
    save_report.record_draining()


def write_on_sigterm(trace: Trace) -> None:
    """Make SIGTERM write the trace before terminating. Has no effect outside the main thread.

    If the program has its own handler, the trace is written at interpreter exit instead.
    """

    def write() -> bool:
        trace.write()
        return False

    _handle(_SigtermHandler(write))


def _handle(handler: _SigtermHandler) -> None:
    """Install a SIGTERM handler, replacing an earlier session's but never the program's own."""
    if threading.current_thread() is not threading.main_thread():
        return
    former = signal.getsignal(signal.SIGTERM)
    if former is signal.SIG_DFL or isinstance(former, _SigtermHandler):
        signal.signal(signal.SIGTERM, handler)

"""Keeps the record from which a worker's launcher learns why it has ended.

- An uncaught exception decides, together with those that its traceback shows.
- Otherwise, the errors that the script has been given since its last step do. It may have caught
  one and exited, which no hook can see.
- With ``--failover``, the loss of the job is routine, so its traceback goes into the record.
"""

from __future__ import annotations

import atexit
import io
import os
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import redirect_stderr
from types import TracebackType
from typing import Final

from gradsum import errors
from gradsum.errors import ConfigError, Evicted, GradsumError, PeerLost, StallTimeout, Unreachable
from gradsum.long_text import shorten
from gradsum.scheduler.coordinator.members.stop_notes import STOPPED
from gradsum.settings import exit_record
from gradsum.settings.exit_record import JOB_LOSSES, NODE_ERROR, ExitRecord, Reason, RecordWriter
from gradsum.settings.node_files import FAILOVER_VARIABLE
from gradsum.worker.interfaces import IO_THREAD

# The coordinator's protocol has no kinds for these errors.
_YIELDED: Final = "the coordinator was stopped by --failover"  # also in a refusal
_NO_START: Final = "the job did not start"
_PRINTING_HOOKS: Final = ("sys", "torch", "apport_python_hook")  # packages of the usual excepthooks
_MAX_TRACEBACK: Final = 16_000  # characters


class ExitReport:
    """Follows the errors of the process that has called ``begin``, but not those of its forks."""

    def __init__(self) -> None:
        self._pid: int | None = None
        self._writer: RecordWriter | None = None
        self._written: ExitRecord | None = None
        self._lock = threading.RLock()  # a signal handler may raise an error
        self._previous_hook = sys.excepthook
        self._classes: dict[Reason, str] = {}  # of all errors so far
        self._given = ExitRecord()
        self._uncaught: ExitRecord | None = None
        self._has_seen_loss = False  # on any thread, since the last step
        self._is_leaving = self._is_closed = False

    def begin(self) -> None:
        """Start the record for a new attempt to join, if a launcher has asked for one."""
        if exit_record.VARIABLE not in os.environ:
            return
        if self._pid is None:
            errors._observers.append(self._record_error)
            atexit.register(self._finish)
            self._previous_hook, sys.excepthook = sys.excepthook, self._handle_uncaught
        if self._pid != os.getpid():
            self._lock, self._writer = threading.RLock(), RecordWriter(os.environ)
            self._pid, self._written = os.getpid(), None
        self._is_closed = False
        self._given, self._has_seen_loss = ExitRecord(), False
        self._write()

    def record_step(self) -> None:
        """Forget the errors that training has outlived."""
        if self._given.kind or self._has_seen_loss or self._uncaught:
            self._given, self._has_seen_loss, self._uncaught = ExitRecord(), False, None
            self._write()

    def record_leaving(self) -> None:
        """Record that this worker leaves on request, so its work is unfinished."""
        self._is_leaving = True
        self._write()

    def record_close(self) -> None:
        """Ignore later errors, which cannot be why the script has ended its session."""
        self._is_closed = True

    def _record_error(self, error: GradsumError) -> None:
        if self._is_closed or not threading.main_thread().is_alive():
            return
        reason = _classify(error)
        if reason is not None:
            self._classes[reason] = type(error).__name__
            self._has_seen_loss |= reason in JOB_LOSSES
        if threading.current_thread().name != IO_THREAD:  # the script gets copies of its errors
            earlier = self._given.reasons
            if reason is not None and reason not in earlier:
                self._given = _describe(error, {*earlier, reason})
            elif isinstance(error, ConfigError | Evicted) and not earlier:
                self._given = _describe(error, set())
        self._write()

    def _find_reasons(self, error: BaseException) -> set[Reason]:
        """Return what one exception stands for, without its causes."""
        if isinstance(error, GradsumError):
            reason = _classify(error)
            return set() if reason is None else {reason}
        if not isinstance(error, RuntimeError):
            return set()
        # An error that has passed through torch's C++ code keeps only its class's name and text.
        text = _format(error)
        reasons = {reason for reason, name in self._classes.copy().items() if f"{name}: " in text}
        if NODE_ERROR.search(text) and ("gloo" in text or "nccl" in text.lower()):
            reasons.add(Reason.NODE)
        return reasons

    def _describe_uncaught(self, error: BaseException) -> ExitRecord:
        reasons: set[str] = set()
        for each in _walk_chain(error):
            reasons |= self._find_reasons(each)
        record = _describe(error, reasons)
        if reasons or isinstance(error, GradsumError):
            return record
        if error.__context__ is not None and self._find_reasons(error.__context__):  # "from None"
            record = record._replace(reasons=self._given.reasons)
        return record._replace(is_caught=bool(self._given.kind) or self._has_seen_loss)

    def _is_routine(self, error: BaseException) -> bool:
        """Return whether a traceback would show nothing but a loss that --failover handles."""
        if FAILOVER_VARIABLE not in os.environ:
            return False
        expected = {*JOB_LOSSES, Reason.NODE}
        return all(self._find_reasons(each) & expected for each in _walk_chain(error))

    def _handle_uncaught(
        self, kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        self._uncaught = record = self._describe_uncaught(error)
        package = str(getattr(self._previous_hook, "__module__", "")).partition(".")[0]
        if not (self._write() and package in _PRINTING_HOOKS and self._is_routine(error)):
            self._previous_hook(kind, error, trace)
            return
        with redirect_stderr(io.StringIO()) as printed:
            self._previous_hook(kind, error, trace)
        self._uncaught = record._replace(withheld=printed.getvalue()[-_MAX_TRACEBACK:])
        self._write()

    def _finish(self) -> None:
        error = getattr(sys, "last_value", None)
        if self._uncaught is None and error is not None:  # the script has replaced the hook
            self._uncaught = self._describe_uncaught(error)
        self._written = None  # a child process may have written since
        self._write()

    def _write(self) -> bool:
        """Bring the launcher's record up to date, and return whether it is."""
        if self._writer is None or self._pid != os.getpid():
            return False
        with self._lock:
            record = self._uncaught or self._given._replace(is_caught=bool(self._given.kind))
            reasons = set(record.reasons)
            if self._is_leaving:
                reasons.add(Reason.LEAVING)
            if self._has_seen_loss and not record.kind:  # the script may have caught torch's error
                reasons.add(Reason.NODE)
            record = record._replace(reasons=tuple(sorted(reasons)))
            if record != self._written:
                self._written = record if self._writer.write(record) else None
            return self._written is not None


def _classify(error: GradsumError) -> Reason | None:
    message = str(getattr(error, "message", ""))  # a script's subclass may have none
    if isinstance(error, PeerLost):
        return Reason.PEER_LOST
    if isinstance(error, Unreachable) or message.startswith(_YIELDED):
        return Reason.UNREACHABLE
    if isinstance(error, StallTimeout) and message.startswith(_NO_START):
        return Reason.MISSED_START
    if message.endswith(STOPPED):
        return Reason.STOPPED
    return None


def _format(error: BaseException) -> str:
    return "".join(traceback.format_exception_only(error))


def _describe(error: BaseException, reasons: set[str]) -> ExitRecord:
    return ExitRecord(tuple(reasons), type(error).__name__, shorten(_format(error)))


def _walk_chain(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception, and the others that its traceback shows."""
    pending: list[BaseException | None] = [error]
    seen = set()
    while pending:
        each = pending.pop()
        if each is None or id(each) in seen:
            continue
        seen.add(id(each))
        yield each
        pending.append(each.__cause__ if each.__suppress_context__ else each.__context__)
        if isinstance(each, BaseExceptionGroup):
            pending += each.exceptions


exit_report: Final = ExitReport()

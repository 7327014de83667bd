"""The process-wide session that the public API uses.

This is the front end's only module-level state. An uncaught exception is reported to the job as a
failure, never as a clean exit, even if another excepthook has replaced ours. Previously installed
hooks and handlers keep working.
"""

from __future__ import annotations

import atexit
import contextlib
import dataclasses
import logging
import os
import sys
from types import TracebackType
from typing import Final

from gradsum import log
from gradsum.errors import ConfigError, GradsumError, Refused, UsageError
from gradsum.settings.leader_notes import LeaderNotes, Stage
from gradsum.settings.table import Settings
from gradsum.strict import defer_exit
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.library_versions import warn_if_torch_is_untested
from gradsum.worker.features.trials import forbid_in_trial
from gradsum.worker.interfaces import Session
from gradsum.worker.network.job_state import DriftError
from gradsum.worker.session.join_errors import (
    check_not_bootstrapping,
    not_initialized_error,
    require_rank,
    with_launcher_hint,
)
from gradsum.worker.session.loader_signals import shield_loaders
from gradsum.worker.session.record_signal import RecordSignal


class GlobalSession:
    """Owns the process-wide session and its exit, exception and signal hooks."""

    def __init__(self) -> None:
        self.client: Client | None = None
        self.settings: Settings | None = None
        self.suspended: Client | None = None
        self.join_timeout = 0.0  # of the call of init_process_group() that is joining
        self.has_exited = False  # whether the exit handler has left a healthy job
        self._record_signal = RecordSignal()
        self._previous = sys.excepthook  # the hook that ours chains to
        self._hooked = False
        self._stays_for_handlers = False

    def open(self, settings: Settings) -> None:
        """Join the job. Do nothing if already initialized with the same settings."""
        if self.client is not None and not self.client.session.closed:
            self.client.session.check()
            if settings != self.settings:
                raise UsageError(
                    "gradsum.init() was called, but gradsum is already initialized with "
                    "different settings",
                    hint="call it before init_process_group(), which may join the job, or call "
                    "gradsum.shutdown() first",
                )
            return
        who = "[w]" if settings.rank is None else f"[w{settings.rank}]"
        logger = log.setup(settings.log_level, settings.log_format, who)
        if self.settings is None and settings.launcher is None and not settings.rank:
            for doubt in settings.variable_warnings():  # else the launcher or rank 0 logs them
                logger.warning("%s", doubt)
        restarts = settings.restart_count if self.settings is None else 0  # a rejoin is no restart
        if not settings.alone():  # which a worker's own child process may be
            LeaderNotes(os.environ).write_stage(Stage.OUTSIDE)
        session = self._session(dataclasses.replace(settings, restart_count=restarts))
        log.setup(settings.log_level, settings.log_format, f"[w{session.rank}]")
        if self.settings is None and session.rank == 0:
            warn_if_torch_is_untested()
        self.client, self.settings = Client(session), settings
        if not self._hooked:
            self._hooked = True
            atexit.register(self._end)
            self._previous, sys.excepthook = sys.excepthook, self._failed

    def _failed(
        self, kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        """Report an uncaught exception to the job, then call the previous ``sys.excepthook``."""
        self._abort(error)
        self._previous(kind, error, trace)

    def _abort(self, error: BaseException) -> None:
        typed = hasattr(sys, "ps1")  # errors at an interactive prompt are not fatal
        if self.client is not None and not typed and not isinstance(error, SystemExit):
            text, _, _ = str(error).partition("\n\nAt:\n")  # drop the stack of a C++ callback
            self.client.session.abort(f"{type(error).__name__}: {text}")

    def stay_for_exit_handlers(self) -> None:
        """Leave a healthy job only after all exit handlers, which may call collectives."""
        from gradsum.worker.compat.last_at_exit import run_last_at_exit

        if not self._stays_for_handlers:
            self._stays_for_handlers = True
            run_last_at_exit(defer_exit(self._leave_at_exit))

    def _end(self) -> None:
        """Leave the job at exit, reporting any uncaught exception that our hook missed."""
        error = getattr(sys, "last_value", None)
        if error is not None and sys.excepthook != self._failed:
            self._abort(error)
        if not self._stays_for_handlers or not self._is_healthy():
            self._leave_at_exit()

    def _is_healthy(self) -> bool:
        try:
            self.get().session.check()
        except GradsumError, SystemExit:
            return False
        return True

    def _leave_at_exit(self) -> None:
        if self._is_healthy():
            self.has_exited = True
        error = getattr(sys, "last_value", None)
        try:
            self.close()
        except SystemExit:  # the job has released this rank already
            pass
        except GradsumError as failure:
            logging.getLogger("gradsum.worker").error("%s", failure)
            if error is None:  # an exception at this point would not change the exit code
                for stream in (sys.stdout, sys.stderr):
                    with contextlib.suppress(OSError, ValueError, AttributeError):
                        stream.flush()
                os._exit(1)

    def get(self) -> Client:
        """Return the process-wide client. Raise UsageError if ``init()`` has not been called."""
        if self.client is None:
            raise not_initialized_error()
        forbid_in_trial("calls gradsum")
        return self.client

    def close(self) -> None:
        """Leave the job, if this process has joined one.

        Raises:
            MismatchError: If replicas have drifted apart, and no call has raised that.
        """
        if self.client is not None:
            client, self.client = self.client, None
            is_known = (drift := _find_drift(client)) is not None and drift.raised
            client.close()
            if not is_known and (drift := _find_drift(client)) is not None:
                raise drift.renew()

    def _session(self, settings: Settings) -> Session:
        if settings.alone():
            from gradsum.worker.session.local_session import LocalSession

            if settings.company:
                raise ConfigError(
                    f"this process would train alone, although {settings.company}",
                    hint="start all workers with gradsum launch, or set GRADSUM_COORDINATOR and "
                    "each worker's rank and world size; to train alone, set GRADSUM_WORLD_SIZE=1",
                )
            return LocalSession(settings)
        from gradsum.worker.session.session import Session as Networked
        from gradsum.worker.session.signals import leave_on_sigterm, write_on_sigterm

        check_not_bootstrapping()
        require_rank(settings)
        try:
            session = Networked.open(settings, self.join_timeout)
        except Refused as error:
            raise with_launcher_hint(error, settings) from None
        self._record_signal.install(session.request_flight_record)
        if session.elastic:
            has_launcher = settings.launcher is not None or "TORCHELASTIC_RUN_ID" in os.environ
            leave_on_sigterm(session, session.drain.is_echo if has_launcher else None)
            shield_loaders()
        elif session.timeline is not None:
            write_on_sigterm(session.timeline.trace)
        return session


def _find_drift(client: Client) -> DriftError | None:
    """Return the error with which a networked session has failed, if it is about drift."""
    failure = client.session.failure
    return failure if isinstance(failure, DriftError) else None


default: Final = GlobalSession()

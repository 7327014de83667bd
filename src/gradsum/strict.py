"""Warnings that a result is probably wrong, which the setting ``strict`` turns into errors.

Raising is not enough, since hooks, threads, finalizers and scripts swallow exceptions, and an
elastic job would go on without the rank. So the first error of a process also

- is logged, and leaves a marker, for which the launcher fails instead of restarting the workers;
- fails the session, whose report makes the coordinator fail the job on all ranks;
- makes the process exit with 1.

Nothing here takes a lock or waits, so any thread and any finalizer may call it.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from gradsum import config
from gradsum.errors import ConfigError, GradsumError, StrictError
from gradsum.settings import node_files
from gradsum.settings.table import Settings

_LOG: Final = logging.getLogger("gradsum")
_VARIABLES: Final = frozenset(("GRADSUM_STRICT", "GRADSUM_NODE", config.CONFIG_VARIABLE))


class _Session(Protocol):
    @property
    def settings(self) -> Settings: ...

    def fail(self, error: GradsumError) -> None: ...


@dataclass(slots=True)
class _Process:
    """What the setting has to remember, also before and after a session."""

    settings: Settings | None = None  # of the last session
    session: weakref.ref[_Session] | None = None
    early_warning: str = ""  # the first one before any session, which may yet be strict
    has_failed: bool = False
    error: StrictError | None = None  # the first one of the last session
    has_exit_handler: bool = False  # that has not run yet
    is_exit_deferred: bool = False  # until a session has ended, after all exit handlers


_process = _Process()


def warn_of_result(logger: logging.Logger, message: str, *args: object) -> None:
    """Log a warning that a result is probably wrong, as ``logger.warning`` does.

    Raises:
        StrictError: Instead, with the setting ``strict``.
    """
    fail_if_strict(message % args if args else message)
    logger.warning(message, *args, stacklevel=2)


def fail_if_strict(text: str) -> None:
    """With the setting ``strict``, end the job and raise StrictError. Else the caller warns."""
    if is_strict():
        raise fail_job(StrictError.PREFIX + text, StrictError.HINT)
    if _process.settings is None:
        _process.early_warning = _process.early_warning or text


def is_strict() -> bool:
    """Return the setting ``strict`` of the last session, or else of the environment and file."""
    return _find_settings().strict


def follow_session(session: _Session) -> None:
    """Apply the settings of a new session, also to a warning that has preceded it."""
    _process.settings, _process.session = session.settings, weakref.ref(session)
    early, _process.early_warning, _process.error = _process.early_warning, "", None
    _add_exit_handler()  # before the session's own, so that it runs after that
    if session.settings.strict and early:
        fail_job(StrictError.PREFIX + early, StrictError.HINT)


def record_error(error: StrictError) -> None:
    """Make this process and its launcher fail, because of an error here or on another rank."""
    if _process.error is not None:
        return
    _process.error, _process.has_failed = error, True
    if folder := _find_settings().node:
        if StrictError.UNFINISHED_PREFIX in error.message:
            node_files.leave_marker(Path(folder), node_files.UNVERIFIED)
        node_files.leave_marker(Path(folder), node_files.WRONG_RESULT)
    _LOG.error("%s", error.message)
    if not _process.has_exit_handler and not threading.main_thread().is_alive():
        _exit_if_failed()  # it is too late to add a handler
    _add_exit_handler()


def describe_ending(settings: Settings | None, text: str, *, is_unverified: bool) -> StrictError:
    """Return a launcher's error for workers that a wrong or unverified result has ended."""
    if is_unverified:
        return StrictError(StrictError.UNFINISHED_PREFIX + text, hint=StrictError.UNFINISHED_HINT)
    if settings is not None and settings.verify and not settings.strict:
        return StrictError(StrictError.VERIFY_PREFIX + text, hint=StrictError.VERIFY_HINT)
    if settings is not None and not settings.strict:
        return StrictError(StrictError.CERTAIN_PREFIX + text, hint=StrictError.CERTAIN_HINT)
    return StrictError(StrictError.PREFIX + text, hint=StrictError.HINT)


def raise_recorded_error() -> None:
    """Raise the last session's StrictError, if any, unless an exception is being handled."""
    if _process.error is not None and sys.exception() is None:
        raise _process.error.renew()


def fail_job(message: str, hint: str, peer: str | None = None) -> GradsumError:
    """Fail the process and its job, and return the StrictError for the calling thread."""
    error = StrictError(message, peer=peer, hint=hint)
    record_error(error)
    if _process.session is not None and (session := _process.session()) is not None:
        session.fail(error.renew())
    return error.renew()


def _find_settings() -> Settings:
    if _process.settings is not None:
        return _process.settings
    env = {name: os.environ[name] for name in _VARIABLES & os.environ.keys()}
    try:
        return config.load({}, env)
    except ConfigError:
        if env.get("GRADSUM_STRICT"):
            raise
        return Settings()  # a program without a job does not fail for an invalid file


def _add_exit_handler() -> None:
    if not _process.has_exit_handler:
        _process.has_exit_handler = True
        atexit.register(_exit_if_failed)


def defer_exit(leave: Callable[[], None]) -> Callable[[], None]:
    """Return a function that calls ``leave``, and only then ends a process that has failed.

    It is for a session that outlives the exit handlers, and must still tell its job of an error.
    """
    _process.is_exit_deferred = True

    def end() -> None:
        leave()
        _process.is_exit_deferred = False
        _exit_if_failed()

    return end


def _exit_if_failed() -> None:
    """Exit with 1 after an error, unless an uncaught exception does that already."""
    if _process.is_exit_deferred:
        return
    _process.has_exit_handler = False
    if _process.has_failed and getattr(sys, "last_value", None) is None:
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError, AttributeError):
                stream.flush()
        os._exit(1)  # an exception at this point would not change the exit code

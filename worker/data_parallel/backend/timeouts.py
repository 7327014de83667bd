"""Reconciles the timeout of a process group with ``stall_timeout`` and ``start_timeout``.

A longer timeout of the script always holds, and a shorter one with ``drop_in``. Torch's default
counts as the script's only with ``drop_in``, and only if neither setting was changed.
"""

from __future__ import annotations

import dataclasses
import weakref
from datetime import timedelta
from typing import Any, Final

from torch.distributed import constants

from gradsum.proto.limits import MAX_TIMEOUT
from gradsum.settings.table import Settings
from gradsum.worker.interfaces import Session

_DEFAULTS: Final = Settings()


def find_script_timeout(timeout: timedelta | None, settings: Settings) -> float:
    """Return the seconds that the script has asked for, or 0 if the settings decide."""
    if timeout is None:
        return 0.0
    if timeout is constants.default_pg_timeout or timeout is constants.default_pg_nccl_timeout:
        limits = settings.stall_timeout, settings.start_timeout
        if not settings.drop_in or limits != (_DEFAULTS.stall_timeout, _DEFAULTS.start_timeout):
            return 0.0
    return min(max(timeout.total_seconds(), 0.0), float(MAX_TIMEOUT))


def read_timeout(options: Any) -> timedelta:
    """Return the current timeout in the options of a Gloo or NCCL backend."""
    return getattr(options, "_timeout", timedelta(0))


class Timeouts:
    """Gives a session's waits, such as for a plan change, the longest timeout of its groups."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._settings = session.settings
        self._longest = 0.0
        self._backends: weakref.WeakSet[BackendTimeout] = weakref.WeakSet()

    def apply_timeout(self, timeout: timedelta | None) -> float:
        """Record the timeout of a group or call, and return the seconds that its futures get."""
        session, settings = self._session, self._settings
        asked = find_script_timeout(timeout, settings)
        limit = asked if asked and settings.drop_in else max(asked, settings.stall_timeout)
        session.declare_timeout(asked)
        if limit > self._longest:
            self._longest = limit
            session.settings = dataclasses.replace(session.settings, stall_timeout=limit)
        return limit

    def add_backend(self, backend: BackendTimeout) -> None:
        """Follow the timeout of a backend for as long as its group exists."""
        self._backends.add(backend)

    def follow_backends(self) -> None:
        """Adopt the timeouts that the script has changed, also of groups that make no calls."""
        session, backends = self._session, list(self._backends)
        for backend in backends:
            backend.seen = read_timeout(backend.options)
            is_lowered = timedelta(0) < backend.seen < backend.timeout
            if backend.seen > backend.timeout or (is_lowered and self._settings.drop_in):
                backend.set_timeout(backend.seen)
        if self._settings.drop_in:
            self._longest = max(backend.limit for backend in backends)
            session.settings = dataclasses.replace(session.settings, stall_timeout=self._longest)


class BackendTimeout:
    """The timeout of the calls that gradsum runs in place of a group's Gloo or NCCL backend.

    Torch's ``_set_pg_timeout`` tells only the backends, so their options are read at each call.

    Attributes:
        timeout: Applies to ``wait()`` and blocking calls.
        limit: The seconds that futures get.
        seen: The value that ``options`` had when they were last read.
    """

    def __init__(self, backend: Any, timeout: timedelta) -> None:
        self.options = getattr(backend, "options", None)
        self.timeout = timeout
        self.limit = timeout.total_seconds()
        self.seen = read_timeout(self.options)
        self._timeouts: Timeouts | None = None

    def join_session(self, timeouts: Timeouts, limit: float) -> None:
        """Give futures ``limit`` seconds, and report changes to ``timeouts``."""
        self._timeouts, self.limit = timeouts, limit
        timeouts.add_backend(self)

    def set_timeout(self, timeout: timedelta) -> None:
        """Change the timeout of later calls."""
        self.timeout = timeout
        if self._timeouts is not None:
            self.limit = self._timeouts.apply_timeout(timeout)

    def follow_backend(self) -> None:
        """Adopt a timeout that the script has given to the backend."""
        if self._timeouts is not None and read_timeout(self.options) != self.seen:
            self._timeouts.follow_backends()

    def choose_limits(self, asked: timedelta | None) -> tuple[timedelta, float]:
        """Return ``timeout`` and ``limit`` for a call, which may have ``asked`` for its own."""
        self.follow_backend()
        if asked is None or asked <= timedelta(0):
            return self.timeout, self.limit
        if self._timeouts is None:
            return asked, self.limit
        return asked, self._timeouts.apply_timeout(asked)

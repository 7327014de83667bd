"""Reconciles the timeout of a process group with ``stall_timeout`` and ``start_timeout``.

A longer timeout of the script always holds, and a shorter one with ``drop_in``. Torch's default
counts as the script's only with ``drop_in``, and only if neither setting was changed.
"""

from __future__ import annotations

import dataclasses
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
    """Return the current timeout in the options of a Gloo backend."""
    return getattr(options, "_timeout", timedelta(0))


class Timeouts:
    """Gives a session's waits, such as for a plan change, the longest timeout of its groups."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._settings = session.settings
        self._longest = 0.0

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

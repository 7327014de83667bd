"""Runs work on rank 0 while the other ranks wait for its result or its error."""

from __future__ import annotations

import time
from collections.abc import Generator
from typing import Any, Final

from gradsum.worker.calls.agreement import describe_error, rebuild_error
from gradsum.worker.interfaces import Session

type Work = Generator[None, None, Any]
"""A generator that yields whenever it has made progress, and returns msgpack types."""

_REPORT_SECONDS: Final = 2.0


def run_on_root(session: Session, what: str, work: Work) -> Any:
    """Return the result of rank 0's ``work`` on all ranks, or raise its error on all.

    Rank 0 reports its progress, so work that takes longer than ``stall_timeout`` is not a stall.
    """
    if session.rank != 0:
        while (outcome := session.gather(what, None)[0]) is None:
            pass
        failure, value = outcome
        if failure is not None:
            raise rebuild_error(failure, "on rank 0: ")
        return value
    due = time.monotonic() + _REPORT_SECONDS
    while True:
        try:
            next(work)
        except StopIteration as stop:
            return session.gather(what, (None, stop.value))[0][1]
        except Exception as error:
            session.gather(what, (describe_error(error), None))
            raise
        if time.monotonic() > due:
            session.gather(what, None)
            due = time.monotonic() + _REPORT_SECONDS

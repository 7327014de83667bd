"""Tells the controller of ``--hosts`` why torchrun has ended, so that it finds the first failure.

The order in which machines end does not show that. A rank that learns of another one's error may
exit before that one has finished its own exit.
"""

from __future__ import annotations

import signal
from collections.abc import Mapping
from importlib import import_module
from typing import Any, Final

from gradsum.deploy.service.host_messages import Failed
from gradsum.errors import GradsumError
from gradsum.settings.exit_record import JOB_LOSSES, ExitRecord, Reason, read_record

_CONSEQUENCES: Final = {*JOB_LOSSES, Reason.NODE, Reason.MISSED_START}
_MAX_TEXT: Final = 1000  # characters; a pipe never splits a write of up to 4,096 bytes


def describe_failure(error: BaseException, env: Mapping[str, str]) -> Failed:
    """Return the report of an error of torchrun, whose workers had the variables ``env``."""
    errors = import_module("torch.distributed.elastic.multiprocessing.errors")
    if not isinstance(error, errors.ChildFailedError):
        text = error.message if isinstance(error, GradsumError) else repr(error)
        return Failed(text[:_MAX_TEXT], is_cause=False)  # most of these name another machine's end
    oldest_first = sorted(error.failures.items(), key=lambda item: item[1].timestamp)
    reports = [_describe_worker(rank, failure, env) for rank, failure in oldest_first]
    return next((report for report in reports if report.is_cause), reports[0])


def _describe_worker(rank: int, failure: Any, env: Mapping[str, str]) -> Failed:
    record = read_record({**env, "LOCAL_RANK": str(failure.local_rank)}) or ExitRecord()
    if failure.exitcode < 0:
        text = f"rank {rank} was killed by {failure.signal_name()}"
    else:
        text = f"rank {rank} failed with exit code {failure.exitcode}"
    if record.error:
        text += f": {record.error.strip()}"
    is_stopped = failure.exitcode == -signal.SIGTERM  # by torchrun, after another worker's failure
    is_consequence = is_stopped or not _CONSEQUENCES.isdisjoint(record.reasons)
    return Failed(text[:_MAX_TEXT], is_cause=not is_consequence)

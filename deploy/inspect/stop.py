"""``gradsum stop``: ends a job, waits for its save, and says which step is where."""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Mapping
from typing import Any, Final

from gradsum.deploy.service.queries import query_coordinator
from gradsum.deploy.terminal_text import printable
from gradsum.proto.control import StatusReply, StopJob, Stopped
from gradsum.proto.transport.keys import keys_of
from gradsum.scheduler.coordinator.members.stop_notes import AT_ONCE, FOLLOW
from gradsum.settings.table import Settings

_REMINDER: Final = 30.0  # seconds after which a wait is mentioned again
_OLDER_COORDINATOR: Final = "the coordinator is of an older release, which reports no saves"
_OLDER_WORKERS: Final = "the job's workers are of an older release, which reports no saves"


class _Waits:
    """Says what the stop waits for."""

    def __init__(self, job: str) -> None:
        self._job = job
        self._awaited = ""
        self._started_at = time.monotonic()
        self._said_at = -math.inf

    def is_interim(self, reply: object) -> bool:
        """Return whether another reply follows this one."""
        awaited = reply.status["stop"]["awaited"] if isinstance(reply, StatusReply) else ""
        now = time.monotonic()
        if awaited and (awaited != self._awaited or now - self._said_at >= _REMINDER):
            text = f"job {self._job!r} is stopping: waiting for {awaited}"
            if self._awaited:
                text += f" ({now - self._started_at:.0f} s so far)"
            else:
                text += "; --now ends a job that hangs"
            _note(text)
            self._awaited = awaited
            self._said_at = now
        return bool(awaited)


def stop(settings: Settings, job: str, timeout: float, *, as_json: bool, at_once: bool) -> bool:
    """Stop a job, and return False if it has ended without saving the steps that it should have.

    Raises:
        UsageError: If the job is not running.
        Unreachable: If the coordinator does not answer, or falls silent while the job saves.
    """
    kinds: tuple[type[Any], ...] = (Stopped, StatusReply)
    reply = query_coordinator(
        settings.coordinator or "",
        StopJob(AT_ONCE if at_once else FOLLOW, job),
        kinds,
        timeout,
        keys_of(settings, "admin"),
        (_Waits(job).is_interim, max(timeout, settings.lease)),
    )
    report = reply.status["stop"] if isinstance(reply, StatusReply) else {}
    if not report or report["has_older_loop"]:
        cause = _OLDER_WORKERS if report else _OLDER_COORDINATOR
        _note(f"{cause}; if the job has autosave, look for 'saved step' in its workers' logs")
    if not report.get("has_autosave"):
        print(json.dumps({"stopped": job}) if as_json else f"job {job!r} is stopped")
        return True
    is_saved = bool(report["is_saved"] or (report["has_finished"] and not report["error"]))
    if as_json:
        places = [{"host": host, "directory": path} for host, path in report["places"]]
        checkpoint = {"step": report["step"], "places": places} if places else None
        print(json.dumps({"stopped": job, "saved": is_saved, "checkpoint": checkpoint}))
    else:
        print(printable(_describe_end(job, report, is_saved=is_saved)))
    if not is_saved:
        _note(_explain_loss(report))
    return is_saved


def _describe_end(job: str, report: Mapping[str, Any], *, is_saved: bool) -> str:
    hosts: dict[str, list[str]] = {}
    for host, directory in report["places"]:
        hosts.setdefault(directory, []).append(host)
    where = " and in ".join(f"{path} on {', '.join(names)}" for path, names in hosts.items())
    text = f"job {job!r} is stopped"
    if not is_saved:
        text += ", but has not saved its last steps"
    elif not report["is_saved"]:
        text = f"job {job!r} has finished before it could be stopped"
    if report["is_saved"]:
        return f"{text}; step {report['step']} is saved" + (f" in {where}" if where else "")
    if not where:
        return f"{text}; it has reported no checkpoint"
    return f"{text}; its last checkpoint is step {report['step']} in {where}"


def _explain_loss(report: Mapping[str, Any]) -> str:
    if report["error"]:
        return f"the save has failed: {report['error']}; correct that before you resume the job"
    cause = report["obstacle"] or "its workers have ended first"
    return (
        f"the job could not save at a step boundary: {cause}. A machine that is still in a step "
        "may yet save on its own; look for 'saved step' in the workers' logs"
    )


def _note(text: str) -> None:
    print(printable(text), file=sys.stderr, flush=True)

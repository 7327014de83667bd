"""Finds the jobs that this user's launchers run on this machine.

``gradsum status`` and the other queries then need no address, name or keys, which the user would
have to look up first. Only directories of this user whose launcher is alive are read.
"""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from gradsum.deploy.progress import Progress
from gradsum.deploy.service.job_note import JobNote, read_note
from gradsum.deploy.service.temp_directory import in_use
from gradsum.errors import ConfigError
from gradsum.settings.table import Settings

PREFIX: Final = "gradsum-launch-"
"""Name prefix of the launcher's temporary directories."""

ADDRESS: Final = "coordinator"
"""Name of the file in the launcher's temporary directory that holds its coordinator's address."""

START_SECONDS: Final = 30.0
"""Seconds for which a new launcher may still be starting its coordinator."""


class _LocalJob(NamedTuple):
    note: JobNote
    is_host: bool  # its launcher runs the coordinator, which has no other job

    @property
    def is_known(self) -> bool:
        """Whether a query can tell this job from those of other users."""
        return self.is_host or bool(self.note.name)


def find_job(settings: Settings, job: str = "", wait: float = 0.0) -> tuple[Settings, str]:
    """Return the settings and the job's name for a query, by default those of the local job.

    The name may be "" if the coordinator has no other job.

    Args:
        settings: Returned unchanged if they name a coordinator.
        job: The name that the user has given, if any.
        wait: Seconds in which a job that is starting may appear, and longer once its launcher runs.

    Raises:
        ConfigError: If no coordinator is named, and not exactly one local job fits.
    """
    if settings.coordinator is not None:
        return settings, job
    found = _wait_for_jobs(wait)
    fitting = [each for each in found if job in ("", each.note.name)]
    fitting = fitting or [each for each in found if each.is_host or not each.note.name]
    if not fitting:
        raise ConfigError(
            f"none of your jobs on this machine is named {job!r}: {_describe(found)}",
            hint="for a job on other machines, name its service with --coordinator HOST:PORT",
        )
    if len(fitting) > 1:
        raise _build_choice_error(fitting, "--job NAME or --coordinator HOST:PORT")
    (chosen,) = fitting
    if not (job or chosen.is_known):
        raise ConfigError(
            "your job on this machine has not started yet",
            hint=f"to see what its service waits for, add --coordinator {chosen.note.coordinator}",
        )
    return _direct(settings, chosen.note), job or ("" if chosen.is_host else chosen.note.name)


def find_service(settings: Settings) -> Settings:
    """Return the settings for a query about all jobs, by default of the local jobs' service.

    Raises:
        ConfigError: If no coordinator is named, and the local jobs do not use exactly one.
    """
    if settings.coordinator is not None:
        return settings
    found = _wait_for_jobs(0.0)
    if len({each.note.coordinator for each in found}) > 1:
        raise _build_choice_error(found, "--coordinator HOST:PORT")
    return _direct(settings, found[0].note)


def _direct(settings: Settings, note: JobNote) -> Settings:
    """Point the settings at a job. The user's keys stay, since they may include the admin's."""
    settings = replace(settings, coordinator=note.coordinator)
    if note.keys:
        return replace(settings, keys=settings.keys or note.keys, insecure=False)
    return settings


def _wait_for_jobs(wait: float) -> list[_LocalJob]:
    """Return at least one job, or raise ConfigError."""
    deadline = time.monotonic() + wait
    with Progress("waiting for a job on this machine"):
        while True:
            may_appear = time.monotonic() < deadline or (wait > 0 and _has_new_launcher())
            found = _list_jobs()
            if any(each.is_known for each in found) or not may_appear:
                break
            time.sleep(0.1)
    if not found:
        raise ConfigError(
            "found no job of yours on this machine, and required settings are not set: coordinator",
            hint="start one with gradsum run or gradsum launch, or name a service with "
            "--coordinator HOST:PORT or GRADSUM_COORDINATOR",
        )
    return found


def _has_new_launcher() -> bool:
    for folder in in_use(PREFIX):
        with suppress(OSError):  # removed meanwhile
            if 0 <= time.time() - folder.stat().st_mtime < START_SECONDS:
                return True
    return False


def _list_jobs() -> list[_LocalJob]:
    """Return each job once, also if several launchers on this machine take part in it."""
    jobs = [job for folder in in_use(PREFIX) if (job := _read_job(folder))]
    jobs.sort(key=lambda job: (not job.is_host, not job.note.name))
    found: list[_LocalJob] = []
    for job in jobs:
        if not any(_is_same_job(known, job) for known in found):
            found.append(job)
    return sorted(found, key=lambda job: (job.note.name, job.note.coordinator))


def _is_same_job(known: _LocalJob, other: _LocalJob) -> bool:
    first, second = known.note, other.note
    if first.name and (first.service, first.name) == (second.service, second.name):
        return True
    if first.coordinator != second.coordinator:
        return False
    return known.is_host or first.name == second.name


def _read_job(folder: Path) -> _LocalJob | None:
    note = read_note(folder)
    with suppress(OSError):  # its coordinator is elsewhere, or not ready yet
        if own := Path(folder, ADDRESS).read_text(encoding="utf-8").strip():
            return _LocalJob((note or JobNote(own))._replace(coordinator=own), is_host=True)
    return None if note is None else _LocalJob(note, is_host=False)


def _build_choice_error(jobs: list[_LocalJob], options: str) -> ConfigError:
    text = f"{len(jobs)} of your jobs run on this machine: {_describe(jobs)}"
    return ConfigError(text, hint=f"choose one with {options}")


def _describe(jobs: list[_LocalJob]) -> str:
    notes = (job.note for job in jobs)
    return ", ".join(f"{it.name or 'one that is starting'} at {it.coordinator}" for it in notes)

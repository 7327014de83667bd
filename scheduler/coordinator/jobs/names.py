"""Names for jobs whose users have not chosen one.

Such a job gets its fallback name (``default``, or Slurm's job ID) if that is free. Otherwise a part
of its run ID is appended. Its processes find it by their run ID, which the journal stores. A
relay of ``gradsum run`` outlasts the restarts of its workers, and so has no run ID. It finds the
job by its launcher's ID instead (E15).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from gradsum.proto.control import Hello, Refusal
from gradsum.scheduler.coordinator.jobs.hosted_job import HostedJob
from gradsum.scheduler.coordinator.members.admission import is_late_restart
from gradsum.scheduler.coordinator.members.member import RELAY, WORKER
from gradsum.settings.runs import DEFAULT_JOB, make_id

NEEDS_NAME: Final = Refusal(
    "this job has no name, and the service cannot tell its workers from those of other jobs",
    "use the same name on all of its machines: gradsum launch --job NAME, or GRADSUM_JOB=NAME; "
    "to join a running job, use the name that gradsum jobs shows",
)


def identify_run(hello: Hello) -> Hello:
    """Assign a run ID to an unnamed single-worker job that was started without a launcher."""
    if hello.role == WORKER and hello.unnamed and hello.world == 1 and not hello.run:
        return hello._replace(run=make_id(hello.host, hello.machine, hello.pid))
    return hello


def resolve_name(hello: Hello, jobs: Mapping[str, HostedJob]) -> str | None:
    """Return the name of the job that a process joins or begins, or None if that is ambiguous."""
    if not hello.unnamed:
        return hello.job
    if hello.role == RELAY and hello.owner and not hello.run:
        owners = (job for job in jobs.values() if not job.over and job.core.members.owns(hello))
        return next((job.job for job in owners), None if hello.job == DEFAULT_JOB else hello.job)
    if not hello.run:
        return None if _is_ambiguous(hello, jobs) else hello.job
    short = hello.job.removesuffix(make_suffix(hello.run))
    long = short + make_suffix(hello.run)
    own = [name for name in (short, long) if name in jobs and jobs[name].run == hello.run]
    for name in sorted(own, key=lambda name: jobs[name].over):
        if not jobs[name].over or is_late_restart(jobs[name].core.members, hello):
            return name
    return long if short in jobs and not jobs[short].over else short


def _is_ambiguous(hello: Hello, jobs: Mapping[str, HostedJob]) -> bool:
    """Return whether a process without an explicit job name or run ID could match several jobs."""
    if hello.role != WORKER:  # a relay without a launcher serves whichever job has the name
        return hello.job == DEFAULT_JOB and bool(hello.launcher)
    others = (s for s in jobs.values() if not s.over and s.job == hello.job + make_suffix(s.run))
    return hello.job == DEFAULT_JOB or (hello.world is None and not hello.token and any(others))


def make_suffix(run: str) -> str:
    """Return the suffix, derived from the run ID, that makes a duplicate job name unique."""
    return f"-{make_id(run)[:8]}"

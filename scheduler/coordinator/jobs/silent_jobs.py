"""Chooses the silent job of a multi-job service that makes way for another (E18)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.jobs.hosted_job import HostedJob
from gradsum.scheduler.coordinator.members.silent_job import Silence

RECLAIM_DELAY: Final = 5.0
"""Seconds for which a job lacks a server before another is ended. An agent may be starting one."""


def choose_reclaimed(jobs: Sequence[HostedJob]) -> HostedJob | None:
    """Return the job that has been silent longest among those that must make way, or None."""
    due = [job for job in jobs if job.core.silence.is_due()]
    return max(due, key=lambda job: job.core.silence.seconds, default=None)


def judge_jobs(jobs: Sequence[HostedJob], since: float) -> Silence | None:
    """Return the most hopeful news for a job that needs the place of any one of these."""
    longest_first = sorted(jobs, key=lambda job: -job.core.silence.seconds)
    found = [news for job in longest_first if (news := job.core.silence.judge(since))]
    return max(found, key=lambda news: news.ends_soon, default=None)


def list_server_holders(needy: HostedJob, jobs: Sequence[HostedJob]) -> list[HostedJob]:
    """Return the silent jobs whose servers would let ``needy`` train, if it cannot without them."""
    config, members = needy.core.config, needy.core.members
    least = config.min_servers or config.servers
    if needy.core.phase is JobPhase.RUNNING:
        least = 1
    lacking = least - members.count_staying_servers()
    if lacking <= 0 or needy.core.silence.is_silent:
        return []
    holders, usable = [], 0
    for job in jobs:
        if job is needy or not job.core.silence.is_silent:
            continue
        silent = {daemon.token for daemon in job.core.silence.list_silent_daemons()}
        living = [each for each in job.core.members.servers.values() if each.token not in silent]
        if count := len([server for server in living if needy.may_use(server.hello)]):
            holders.append(job)
            usable += count
    return holders if usable >= lacking else []

"""Status of a multi-job service: a summary of each job, and the number of idle servers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from gradsum.proto.releases import UNKNOWN
from gradsum.scheduler.coordinator.status.job_status import GONE, JobRow

if TYPE_CHECKING:
    from gradsum.scheduler.coordinator.jobs.hosted_job import HostedJob
    from gradsum.scheduler.coordinator.jobs.service_limits import ServiceLimits
    from gradsum.scheduler.coordinator.jobs.waiting_room import WaitingRoom


def overview(jobs: Sequence[HostedJob], room: WaitingRoom, terms: ServiceLimits) -> dict[str, Any]:
    """Return the service-wide status.

    It also has the keys of a job's status, which are filled in if exactly one job is active.
    """
    statuses = [hosted.core.status() for hosted in jobs]
    several = {
        "jobs": [summary(status) for status in statuses],
        "most_jobs": terms.jobs,
        "servers_waiting": len(room.servers()),
    }
    if len(jobs) == 1:
        return statuses[0] | several
    return {
        "state": "running" if jobs else "idle",
        "failure": "",
        "unkept": "",
        "job": None,
        "workers": 0,
        "servers_expected": terms.servers,
        "members": [],
        "servers": [],
        "relays": [],
        "missing": "",
        "epoch": 0,
        "tunes": False,
    } | several


def summary(status: Mapping[str, Any]) -> JobRow:
    """Return a job's row in the output of ``gradsum jobs``."""
    members = status["members"]
    awaited = status["missing"] or ("" if status["servers"] else "a replacement server")
    return {
        "job": status["job"] or "",
        "state": status["state"],
        "script": status["script"],
        "user": status["user"],
        "hang": status.get("hang", ""),
        "workers": len(members),
        "workers_present": sum(member["state"] not in GONE for member in members),
        "workers_expected": status["workers"],
        "servers": len(status["servers"]),
        "servers_expected": status["servers_expected"],
        "release": status.get("worker_release", UNKNOWN),
        "step": max((member["step"] for member in members), default=0),
        "tensors": status.get("tensors", 0),
        "bytes": status.get("bytes", 0),
        "about": status["failure"] or awaited,
    }

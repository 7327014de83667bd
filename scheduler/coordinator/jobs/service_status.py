"""The status of a service: a line for each job, and the servers that wait for one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from gradsum.scheduler.coordinator.jobs.slot import Slot
    from gradsum.scheduler.coordinator.jobs.terms import Terms
    from gradsum.scheduler.coordinator.jobs.waiting_room import WaitingRoom


def overview(jobs: Sequence[Slot], room: WaitingRoom, terms: Terms) -> dict[str, Any]:
    """The status without the name of a job. It has the fields of a job's status, too: those of the
    only job, or empty ones."""
    several = {
        "jobs": [summary(slot.core.status()) for slot in jobs],
        "most_jobs": terms.jobs,
        "servers_waiting": len(room.servers()),
    }
    if len(jobs) == 1:
        return jobs[0].core.status() | several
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


def summary(status: Mapping[str, Any]) -> dict[str, Any]:
    """What ``gradsum jobs`` shows of a job, from its status."""
    members = status["members"]
    return {
        "job": status["job"] or "",
        "state": status["state"],
        "workers": len(members),
        "workers_expected": status["workers"],
        "servers": len(status["servers"]),
        "servers_expected": status["servers_expected"],
        "step": max((member["step"] for member in members), default=0),
        "tensors": status.get("tensors", 0),
        "bytes": status.get("bytes", 0),
        "about": status["failure"] or status["missing"],
    }

"""Labels and sorts the members in ``gradsum top``: failed ones first, then stragglers, slow workers
and waiting workers. No I/O."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from gradsum.deploy.terminal_text import printable
from gradsum.ranges import named
from gradsum.scheduler.coordinator.status.job_status import (
    JobRow,
    JobStatus,
    MemberStatus,
    ServiceStatus,
    TableServerStatus,
    Wait,
)

SILENT: Final = 3.0
"""Seconds without a heartbeat before a member is flagged; raised if all heartbeats are slower."""

SLOW_FACTOR: Final = 1.2
"""Factor on the median step time from which a worker counts as slow."""

STRAGGLER_MARGIN: Final = 0.2
"""A worker is flagged as a straggler if its fraction of time waiting is this far below the
median."""


class StatusLabel(NamedTuple):
    """A member's status label in ``gradsum top``. Rows are sorted by ascending ``order``."""

    order: int
    text: str
    style: str = ""


def read_state(member: MemberStatus) -> str:
    """Return a member's state as in ``gradsum status``, or "cut off" if it is disconnected."""
    if member["busy"]:
        return "busy"
    return "cut off" if member["state"] == "here" and not member["connected"] else member["state"]


def notes(status: JobStatus) -> list[tuple[MemberStatus, StatusLabel]]:
    """Return each worker with its status label, sorted by severity and then by rank."""
    workers = status["members"]
    medians = _Medians.of(workers)
    waits = status["waits"]
    waiting = {rank: wait for wait in reversed(waits) for rank in wait["ranks"]}
    awaited = {rank: wait for wait in reversed(waits) for rank in wait["missing"]}
    found = [
        (w, _note(w, medians, awaited.get(w["rank"]), waiting.get(w["rank"]))) for w in workers
    ]
    return sorted(found, key=lambda pair: (pair[1].order, pair[0]["rank"]))


class _Medians(NamedTuple):
    """Medians over all workers, used as the baseline for detecting stragglers."""

    heard: float
    step: float
    step_seconds: float
    waiting: float

    @classmethod
    def of(cls, workers: Sequence[MemberStatus]) -> _Medians:
        def median(values: Iterator[float | None]) -> float:
            known = [value for value in values if value is not None]
            return statistics.median_low(known) if known else 0.0

        return cls(
            median(w["age"] for w in workers),
            median(w["step"] for w in workers),
            median(w["rates"]["step_seconds"] for w in workers),
            median(w["rates"]["waiting"] for w in workers),
        )


def _note(
    worker: MemberStatus, medians: _Medians, awaited: Wait | None, waiting: Wait | None
) -> StatusLabel:
    state = read_state(worker)
    rates = worker["rates"]
    if state in ("lost", "cut off"):
        return StatusLabel(0, state, "red")
    if state in ("left", "joined", "coming"):
        return StatusLabel(9, state, "dim")
    if unreachable := worker["counters"]["silent"]:
        return StatusLabel(1, f"no answer from {named('server', unreachable)}", "red")
    if state == "busy" or worker["age"] > max(SILENT, 3 * medians.heard):
        return StatusLabel(2, f"silent for {worker['age']:.0f} s", "red")
    if awaited is not None:
        others = f"{len(awaited['ranks'])} ranks" if len(awaited["ranks"]) > 3 else ""
        return StatusLabel(3, f"awaited by {others or named('rank', awaited['ranks'])}", "yellow")
    if worker["step"] < medians.step - 1:
        return StatusLabel(4, f"{medians.step - worker['step']:.0f} steps behind", "yellow")
    if (rates["step_seconds"] or 0.0) > SLOW_FACTOR * medians.step_seconds:
        return StatusLabel(4, "slower than others", "yellow")
    if rates["waiting"] is not None and rates["waiting"] < medians.waiting - STRAGGLER_MARGIN:
        return StatusLabel(4, "others wait for it", "yellow")
    if waiting is not None:
        whom = named("rank", waiting["missing"]) if waiting["missing"] else "others"
        return StatusLabel(5, f"waits for {whom}")
    return StatusLabel(6, "running", "green")


def daemons(status: JobStatus) -> list[tuple[str, MemberStatus, StatusLabel]]:
    """Return (role, member, status label) for all relays and servers, unhealthy ones first."""
    kinds = (("relay", status["relays"]), ("server", status["servers"]))
    found = [(kind, each, _daemon_note(each)) for kind, group in kinds for each in group]
    return sorted(found, key=lambda row: row[2].order)


def table_servers(status: JobStatus) -> list[tuple[TableServerStatus, StatusLabel]]:
    """Return each table server with its status label, silent ones first."""
    found = [(each, _heartbeat_note(each["age"])) for each in status["table_servers"]]
    return sorted(found, key=lambda row: row[1].order)


def pool(service: ServiceStatus) -> Iterator[tuple[dict[str, Any], StatusLabel]]:
    """Yield each server of the pool with its status label."""
    for server in service["pool"]:
        if server["state"] == "silent":
            yield server, StatusLabel(0, f"silent for {server['age']:.0f} s", "red")
        else:
            style = "yellow" if server["state"] == "draining" else "green"
            yield server, StatusLabel(1, printable(server["state"]), style)


def jobs(service: ServiceStatus) -> Iterator[tuple[JobRow, StatusLabel]]:
    """Yield the running jobs and then the finished ones, each with its status label."""
    styles = {"running": "green", "failed": "red", "done": "dim", "stopped": "dim"}
    for job in (*service["running"], *service["finished"]):
        text = job["state"]
        style = styles.get(job["state"], "yellow")
        if job["hang"] and job["state"] == "running":
            text = job["about"]
            style = "yellow"
        elif job["hang"] or (job["about"] and job["state"] != "stopped"):
            text += f": {job['about']}"
        yield job, StatusLabel(0, printable(text), style)


def _daemon_note(daemon: MemberStatus) -> StatusLabel:
    state = read_state(daemon)
    if daemon["stands_by"]:
        return StatusLabel(3, "standing by")
    if state not in ("here", "busy"):
        return StatusLabel(0, state, "red")
    return _heartbeat_note(daemon["age"], busy=state == "busy")


def _heartbeat_note(heard: float, *, busy: bool = False) -> StatusLabel:
    if busy or heard > SILENT:
        return StatusLabel(1, f"silent for {heard:.0f} s", "red")
    return StatusLabel(2, "running", "green")

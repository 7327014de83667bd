"""Labels and sorts the members in ``gradsum top``: failed ones first, then stragglers, slow workers
and waiting workers. No I/O."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from gradsum.deploy.terminal_text import printable
from gradsum.deploy.top.view import (
    JobView,
    PoolServerView,
    ServerView,
    ServiceView,
    TableServerView,
    View,
    WaitView,
    WorkerView,
)
from gradsum.ranges import named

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


def notes(view: View) -> list[tuple[WorkerView, StatusLabel]]:
    """Return each worker with its status label, sorted by severity and then by rank."""
    medians = _Medians.of(view.workers)
    waiting = {rank: wait for wait in reversed(view.waits) for rank in wait.ranks}
    awaited = {rank: wait for wait in reversed(view.waits) for rank in wait.missing}
    found = [(w, _note(w, medians, awaited.get(w.rank), waiting.get(w.rank))) for w in view.workers]
    return sorted(found, key=lambda pair: (pair[1].order, pair[0].rank))


class _Medians(NamedTuple):
    """Medians over all workers, used as the baseline for detecting stragglers."""

    heard: float
    step: float
    step_seconds: float
    waiting: float

    @classmethod
    def of(cls, workers: Sequence[WorkerView]) -> _Medians:
        def median(values: Iterator[float | None]) -> float:
            known = [value for value in values if value is not None]
            return statistics.median_low(known) if known else 0.0

        return cls(
            median(w.heard for w in workers),
            median(w.step for w in workers),
            median(w.step_seconds for w in workers),
            median(w.waiting for w in workers),
        )


def _note(
    worker: WorkerView, medians: _Medians, awaited: WaitView | None, waiting: WaitView | None
) -> StatusLabel:
    if worker.state in ("lost", "cut off"):
        return StatusLabel(0, worker.state, "red")
    if worker.state in ("left", "joined", "coming"):
        return StatusLabel(9, worker.state, "dim")
    if worker.unreachable:
        return StatusLabel(1, f"no answer from {named('server', worker.unreachable)}", "red")
    if worker.state == "busy" or worker.heard > max(SILENT, 3 * medians.heard):
        return StatusLabel(2, f"silent for {worker.heard:.0f} s", "red")
    if awaited is not None:
        others = f"{len(awaited.ranks)} ranks" if len(awaited.ranks) > 3 else ""
        return StatusLabel(3, f"awaited by {others or named('rank', awaited.ranks)}", "yellow")
    if worker.step < medians.step - 1:
        return StatusLabel(4, f"{medians.step - worker.step:.0f} steps behind", "yellow")
    if (worker.step_seconds or 0.0) > SLOW_FACTOR * medians.step_seconds:
        return StatusLabel(4, "slower than others", "yellow")
    if worker.waiting is not None and worker.waiting < medians.waiting - STRAGGLER_MARGIN:
        return StatusLabel(4, "others wait for it", "yellow")
    if waiting is not None:
        whom = named("rank", waiting.missing) if waiting.missing else "others"
        return StatusLabel(5, f"waits for {whom}")
    return StatusLabel(6, "running", "green")


def daemons(view: View) -> list[tuple[str, ServerView, StatusLabel]]:
    """Return (role, member, status label) for all relays and servers, unhealthy ones first."""
    kinds = (("relay", view.relays), ("server", view.servers))
    found = [(kind, each, _daemon_note(each)) for kind, group in kinds for each in group]
    return sorted(found, key=lambda row: row[2].order)


def table_servers(view: View) -> list[tuple[TableServerView, StatusLabel]]:
    """Return each table server with its status label, silent ones first."""
    found = [(each, _heartbeat_note(each.heard)) for each in view.table_servers]
    return sorted(found, key=lambda row: row[1].order)


def pool(service: ServiceView) -> list[tuple[PoolServerView, StatusLabel]]:
    """Return each server of the pool with its status label."""
    return [
        (server, StatusLabel(0, f"silent for {server.heard:.0f} s", "red"))
        if server.state == "silent"
        else (
            server,
            StatusLabel(
                1, printable(server.state), "yellow" if server.state == "draining" else "green"
            ),
        )
        for server in service.pool
    ]


def jobs(service: ServiceView) -> list[tuple[JobView, StatusLabel]]:
    """Return the running jobs and then the finished ones, each with its status label."""
    styles = {"running": "green", "failed": "red", "done": "dim", "stopped": "dim"}
    found = []
    for job in (*service.running, *service.finished):
        text = f"{job.state}: {job.about}" if job.about and job.state != "stopped" else job.state
        found.append((job, StatusLabel(0, printable(text), styles.get(job.state, "yellow"))))
    return found


def _daemon_note(daemon: ServerView) -> StatusLabel:
    if daemon.stands_by:
        return StatusLabel(3, "standing by")
    if daemon.state not in ("here", "busy"):
        return StatusLabel(0, daemon.state, "red")
    return _heartbeat_note(daemon.heard, busy=daemon.state == "busy")


def _heartbeat_note(heard: float, *, busy: bool = False) -> StatusLabel:
    if busy or heard > SILENT:
        return StatusLabel(1, f"silent for {heard:.0f} s", "red")
    return StatusLabel(2, "running", "green")

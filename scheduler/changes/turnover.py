"""Turnover: which workers may join a running job at its next fence, and which leave there."""

from __future__ import annotations

from collections.abc import Iterable

from gradsum.errors import UsageError
from gradsum.proto.control import Left
from gradsum.ranges import format_ranges
from gradsum.scheduler.members.job_settings import Config
from gradsum.scheduler.members.member import TAKING_PART, Member, State
from gradsum.scheduler.members.membership import Membership
from gradsum.scheduler.members.outbox import Outbox
from gradsum.scheduler.members.reachability import LEAVES, LOOPS
from gradsum.scheduler.plan.table import Table


def closed(table: Table, workers: Iterable[Member]) -> UsageError | None:
    """Return an error if the running job cannot admit new workers, else None."""
    if table.running:
        text = f"the job has a running value, {table.running!r}, and admits no new workers"
        hint = "start the job with all its workers; those that are lost cannot come back"
        return UsageError(text, tensor=table.running, hint=hint)
    without = [worker for worker in workers if not worker.info.get(LOOPS)]
    if not any(worker.step for worker in without):
        return None
    ranks = format_ranges([worker.rank for worker in without])
    text = f"the training loop of rank {ranks} cannot admit new workers"
    return UsageError(text, hint="write the loop with gradsum.State: for step in state.steps(...)")


def let_out(config: Config, members: Membership, outbox: Outbox) -> set[int]:
    """Release the workers that were asked to leave, if enough others remain (E6)."""
    workers = members.workers
    leaving = {rank for rank in members.at_work if workers[rank].info.get(LEAVES)}
    stay = members.ranks(*TAKING_PART) - leaving
    if not config.elastic or len(stay) < config.min_workers:
        return set()
    for rank in sorted(leaving):
        outbox.log("info", f"{workers[rank].title} leaves on request")
        outbox.worker(rank, Left(rank))
        members.depart(workers[rank], State.LEFT)
    return leaving

"""Finds the nodes that hang while others wait for them in a gather, at a fence or by name (E11).

Saving, loading and evaluating may take any time, so a rank hangs only if it reports no progress.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from gradsum.scheduler.coordinator.members.member import Member
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.nodes import find_node_size, list_node

_SCRIPT_TAGS: Final = ("barrier", "allgather ", "broadcast of ")
"""The gathers that a script calls itself, and before which it may poll on purpose."""


class Hang(NamedTuple):
    """Workers without progress, for which others have waited ``seconds`` in ``where``.

    Attributes:
        remaining: The number of workers that the job has without their nodes.
    """

    workers: list[Member]
    seconds: float
    where: str
    remaining: int


class _Wait(NamedTuple):
    where: str
    seconds: float
    missing: list[Member]
    allows_polling: bool = False


def find_hang(members: Membership, limit: float, gathers: Mapping[str, list[int]]) -> Hang | None:
    """Return a wait of more than ``limit`` seconds, in which no awaited rank has made progress.

    If one of them works, the others may be waiting for its files.

    Args:
        gathers: The missing ranks of each open gather.
    """
    workers = {rank: members.workers[rank] for rank in sorted(members.training_ranks)}
    if not any(worker.report.blocked > limit for worker in workers.values()):
        return None
    if not (size := find_node_size(members)):
        return None
    for wait in _list_waits(members, workers, gathers, limit):
        causes = [worker for worker in wait.missing if not _waits_for_others(worker)]
        if causes and wait.seconds > limit and all(_is_stuck(w, wait, limit) for w in causes):
            nodes = {worker.rank // size for worker in causes}
            remaining = sum(rank // size not in nodes for rank in workers)
            return Hang(causes, wait.seconds, wait.where, remaining)
    return None


def _list_waits(
    members: Membership, workers: dict[int, Member], gathers: Mapping[str, list[int]], limit: float
) -> Iterator[_Wait]:
    blocked = {rank: worker for rank, worker in workers.items() if worker.report.blocked > limit}
    for tag, ranks in gathers.items():
        seconds = max((blocked[r].report.blocked for r in blocked.keys() - ranks), default=0.0)
        missing = [workers[rank] for rank in ranks if rank in workers]
        yield _Wait(f"the gather {tag!r}", seconds, missing, tag.startswith(_SCRIPT_TAGS))
    for rank, worker in {w.report.awaits: w for w in blocked.values()}.items():
        if rank is not None and rank in workers:
            yield _Wait(
                "the leader's call", worker.report.blocked, list_node(members, workers[rank])
            )
    ahead = max(blocked.values(), key=lambda worker: worker.step)
    behind = [worker for worker in workers.values() if worker.step < ahead.step]
    if not gathers and ahead.report.awaits is None:
        yield _Wait("a plan change", ahead.report.blocked, behind)


def _waits_for_others(worker: Member) -> bool:
    report = worker.report
    return bool(report.blocked or (report.waits is not None and report.waits.ranks))


def _is_stuck(worker: Member, wait: _Wait, limit: float) -> bool:
    report = worker.report
    if report.waits is not None and report.stalled <= limit:  # its link is slow
        return False
    if not report.loops:  # before the loop, it may wait for its data or for a lock
        return False
    return (report.still if wait.allows_polling else report.quiet) > limit

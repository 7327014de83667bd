"""Nodes: blocks of consecutive ranks that fail, leave and join an elastic job together (E11).

Workers report the size of their node with each heartbeat, so a restarted coordinator learns it
again. In a job without nodes, every worker is on its own.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

from gradsum.errors import UsageError
from gradsum.proto.control import Hello
from gradsum.scheduler.coordinator.members.member import PARTICIPATING, Member, MemberState
from gradsum.scheduler.coordinator.members.membership import Membership
from gradsum.scheduler.coordinator.members.waits import list_sum_waits

HANDOVER: Final = "handover: "
"""The prefix of the tags of the gathers in which ranks hand over their state."""

DECISIONS: Final = "Trainer/decisions"
"""The prefix of the sums in which Trainers wait for callbacks, which may upload or predict."""


def find_node_size(members: Membership) -> int:
    """Return the number of ranks of the job's nodes, or 0 if it has not declared any."""
    workers = (worker for worker in members.workers.values() if worker.state in PARTICIPATING)
    return next(filter(None, map(_get_declared_size, workers)), 0)


def _get_declared_size(worker: Member) -> int:
    size = worker.report.node
    return size if size == worker.hello.node_size else 0


def list_node(members: Membership, worker: Member) -> list[Member]:
    """Return the workers that are present and share a worker's fate, that one first."""
    size = (_get_declared_size(worker) or find_node_size(members)) if members.places else 0
    if size != worker.hello.node_size or not size:
        return [worker]
    joins = worker.state is MemberState.JOINING
    first = worker.rank - worker.rank % size
    ranks = range(first, min(first + size, members.places))
    return [worker] + [
        other
        for other in filter(None, map(members.workers.get, ranks))
        if other is not worker and other.present
        if joins == (other.state is MemberState.JOINING)
    ]


def find_incomplete_nodes(members: Membership) -> set[int]:
    """Return the training ranks of the nodes that one of their ranks has left."""
    size, present = find_node_size(members), members.ranks(*PARTICIPATING)
    counts = Counter(rank // size for rank in present) if size else None
    return {rank for rank in members.training_ranks if counts and counts[rank // size] < size}


def is_node_ready(members: Membership, worker: Member) -> bool:
    """Return whether all ranks of a joining worker's node have asked for admission."""
    node = list_node(members, worker)
    return len(node) >= find_node_size(members) and all(member.ready for member in node)


def check_joining_node(members: Membership, worker: Member) -> UsageError | None:
    """Return the error for a joining worker whose node is unlike those of the job, or None."""
    size, own = find_node_size(members), _get_declared_size(worker)
    if own == size and (not size or worker.rank % size == worker.hello.node_rank):
        return None
    return describe_unlike_node(worker.hello.host, worker.rank, own, size)


def describe_unlike_node(host: str, rank: int, own: int, size: int) -> UsageError:
    """Return the error for a node of ``own`` ranks among nodes of ``size``; 0 is for no node."""
    if not own or not size:
        who = "the job's workers have" if own else f"rank {rank} on {host} has"
        return UsageError(
            f"{who} not called gradsum.torch.init_node_group(), but "
            + (f"rank {rank} on {host} has" if own else "the job's workers have"),
            hint="run the same script on all nodes",
        )
    if own != size:
        return UsageError(
            f"the node on {host} has {own} ranks, but the job's nodes have {size}",
            hint=f"start it with --nproc-per-node {size}",
        )
    return UsageError(
        f"the node on {host} has rank {rank}, which is not in a free block of {size} ranks",
        hint=f"start the coordinator with a larger --max-workers, a multiple of {size}",
    )


def find_place_in_node(members: Membership, hello: Hello) -> int | None:
    """Return the rank at which a worker without one completes a node, or None for any free rank.

    A job may not have declared its nodes yet, so this also applies if it leaves no lower rank free.
    """
    size, declared = hello.node_size, find_node_size(members)
    if not 0 <= hello.node_rank < size or declared not in (0, size):
        return None
    present = {rank: worker for rank, worker in members.workers.items() if worker.present}
    for rank, worker in present.items():
        is_sibling = worker.state is MemberState.JOINING and worker.hello.launcher == hello.launcher
        if is_sibling and hello.launcher and rank % size == worker.hello.node_rank:
            place = rank - rank % size + hello.node_rank
            return None if place in present or place >= members.places else place
    blocks = list(range(0, members.places - size + 1, size))
    if declared:
        blocks.sort(key=lambda first: _rate_claim(members, first))
    for first in blocks:
        taken = [present[rank] for rank in range(first, first + size) if rank in present]
        if not taken:
            return first + hello.node_rank
        is_filling = all(worker.state is MemberState.JOINING for worker in taken)
        if len(taken) < size and not (declared or is_filling):
            break
    return None


def _rate_claim(members: Membership, rank: int) -> tuple[bool, float]:
    """Return a key that grows with the chance that a launcher will ask for a free rank again.

    A node that began the job is restarted with its ranks, soon after a crash but not after a drain.
    """
    last = members.workers.get(rank)
    if last is None or last.hello.rank is None or last.state is MemberState.LEFT:
        return rank < members.size, -math.inf
    return True, last.heard


def find_hung_workers(
    members: Membership, limit: float, gathers: Mapping[str, list[int]]
) -> Iterator[tuple[Member, float]]:
    """Yield each worker of a node that has held up the others for more than ``limit`` seconds.

    It waits for no other node, and no rank of its own calls gradsum or transfers anything.

    Args:
        gathers: The missing ranks of each open gather. Only those of a handover count, since a
            rank may be loading, saving or evaluating during any other (hangs.py).
    """
    if not (size := find_node_size(members)):
        return
    workers = {rank: members.workers[rank] for rank in members.training_ranks}
    awaited = [
        (wait["missing"], wait["seconds"], wait.get("tensor", "").startswith(DECISIONS))
        for wait in list_sum_waits(workers.values())
    ]
    for tag, missing in gathers.items():
        if tag.startswith(HANDOVER):
            waiting = (worker.idle for rank, worker in workers.items() if rank not in missing)
            awaited.append((missing, max(waiting, default=0.0), False))
    for missing, seconds, allows_work in awaited:
        for worker in (workers[rank] for rank in missing if rank in workers and seconds > limit):
            own = [rank for wait in list_sum_waits([worker]) for rank in wait["missing"]]
            is_waiting = any(rank // size != worker.rank // size for rank in own)
            is_active = any(
                other.idle <= limit or (other.report.waits and other.report.stalled <= limit)
                for other in list_node(members, worker)
            )
            is_working = allows_work and any(
                other.report.quiet <= limit and not (other.report.waits or other.report.blocked)
                for other in list_node(members, worker)
            )
            if not (is_waiting or is_active or is_working):
                yield worker, seconds


def find_stuck_newcomers(
    members: Membership, limit: float, gathers: Mapping[str, list[int]]
) -> Iterator[tuple[Member, str]]:
    """Yield each new worker that is in a deadlock with older ones, and what it waits for.

    Args:
        limit: The seconds for which both sides must have made no progress.
        gathers: The missing ranks of each open gather.
    """
    workers = {rank: members.workers[rank] for rank in members.training_ranks}
    new = {rank for rank, worker in workers.items() if worker.report.newcomer}
    awaited: dict[int, dict[int, str]] = {}
    for rank, worker in workers.items() if new else ():
        if worker.idle > limit and (not worker.report.waits or worker.report.stalled > limit):
            calls = {tag: missing for tag, missing in gathers.items() if rank not in missing}
            calls |= {wait["tensor"]: wait["missing"] for wait in list_sum_waits([worker])}
            awaited[rank] = {other: name for name, ranks in calls.items() for other in ranks}
    for rank in sorted(new):
        for other, name in awaited.get(rank, {}).items():
            if other not in new and rank in awaited.get(other, ()):
                yield workers[rank], name
                break

"""Keeps the jobs of a service from exhausting the memory of a machine that they share.

- A server keeps two copies of its share of a job's tensors, and a relay two of all of them.
- A machine on which only one job has tensors is not limited here, but by that job's registry.
- A job that has not finished a step must fit into three quarters of a machine's memory, beside the
  other jobs. One that trains may use nine tenths, so that a later job leaves it room to grow.
- A silent job makes way if that lets the other one fit (E18).
- ``max_job_bytes`` replaces all of this.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from gradsum.proto.control import Hello
from gradsum.ranges import format_bytes
from gradsum.scheduler.coordinator.changes.registry import Place, locate
from gradsum.scheduler.coordinator.jobs.hosted_job import HostedJob

COPIES: Final = 2
STARTING_FRACTION: Final = 0.75
TRAINING_FRACTION: Final = 0.9


def explain_shortage(job: HostedJob, nbytes: int, jobs: Sequence[HostedJob]) -> str:
    """Return why a job cannot have tensors of ``nbytes`` beside ``jobs``, or "" if it can."""
    fraction = TRAINING_FRACTION if _has_trained(job) else STARTING_FRACTION
    others = _measure_others(job, jobs)
    for place, copies in _count_copies(job).items():
        needed = round(copies * nbytes)
        held, memory = others.get(place, 0), _find_memory(place, jobs)
        if needed and held and memory and held + needed > fraction * memory:
            free = max(0, round(fraction * memory) - held)
            return (
                f"this job needs {format_bytes(needed)} of memory on {place.host}, but only "
                f"{format_bytes(free)} are free, since other jobs hold {format_bytes(held)} there"
            )
    return ""


def list_evictable(job: HostedJob, nbytes: int, jobs: Sequence[HostedJob]) -> list[HostedJob]:
    """Return the silent jobs that must end so that a job can have ``nbytes``, if that suffices."""
    due = [each for each in jobs if each is not job and each.core.silence.is_due()]
    staying = [each for each in jobs if each not in due]
    if explain_shortage(job, nbytes, staying):
        return []
    evicted = []
    for each in sorted(due, key=lambda each: each.core.silence.seconds):
        if explain_shortage(job, nbytes, [*staying, each]):
            evicted.append(each)
        else:
            staying.append(each)
    return evicted


def has_room(job: HostedJob, server: Hello, jobs: Sequence[HostedJob]) -> bool:
    """Return whether a further server has memory for its part of a job, beside the other jobs."""
    place, nbytes = locate(server), _count_bytes(job)
    if not nbytes or not server.memory or job.core.config.max_job_bytes:
        return True
    if server.is_further_process:  # it takes a part of what its first process has
        return True
    held = _measure_others(job, jobs).get(place, 0)
    servers = job.core.members.servers.values()
    # In the worst case, the operator's machines take all the work from the launchers' servers.
    places = {locate(each.hello) for each in servers if not each.hello.owner} | {place}
    # A job that trains would fail without a replacement, which must hold what it has grown to.
    is_replacement = _has_trained(job) and job.missing_servers
    fraction = TRAINING_FRACTION if is_replacement else STARTING_FRACTION
    return not held or held + COPIES * nbytes / len(places) <= fraction * server.memory


def _has_trained(job: HostedJob) -> bool:
    return any(worker.trained for worker in job.core.members.workers.values())


def _count_bytes(job: HostedJob) -> int:
    return 0 if job.core.job is None else job.core.job.registry.nbytes


def _count_copies(job: HostedJob) -> dict[Place, float]:
    """Return how many times each machine holds the size of the job's tensors."""
    running, members = job.core.job, job.core.members
    if running is None:
        return {}
    plan = running.plans.proposal or running.plans.current
    weights = {server.incarnation: server.weight for server in plan.servers}
    servers = [each for each in members.servers.values() if weights.get(each.incarnation)]
    total = sum(weights[server.incarnation] for server in servers)
    copies: dict[Place, float] = defaultdict(float)
    for server in servers:
        copies[locate(server.hello)] += COPIES * weights[server.incarnation] / total
    if not members.relays.stand_by:
        for place in {locate(relay.hello) for relay in members.relays.members.values()}:
            copies[place] += COPIES
    return copies


def _measure_others(job: HostedJob, jobs: Sequence[HostedJob]) -> dict[Place, int]:
    """Return the bytes that the other jobs hold on each machine."""
    held: dict[Place, float] = defaultdict(float)
    for other in jobs:
        if other is not job:
            for place, copies in _count_copies(other).items():
                held[place] += copies * _count_bytes(other)
    return {place: round(nbytes) for place, nbytes in held.items()}


def _find_memory(place: Place, jobs: Sequence[HostedJob]) -> int:
    return max((job.memory.get(place, 0) for job in jobs), default=0)

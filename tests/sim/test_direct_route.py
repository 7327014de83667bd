"""Relays leave the plan and return at fences (L6), under all faults: no sum is wrong or missing."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import pytest

from tests.sim import cluster
from tests.sim.immediate import SteplessCluster
from tests.sim.machines import settle, shard
from tests.sim.workload import draw

KINDS = pytest.mark.parametrize(
    ("immediate", "losses"), [(False, False), (False, True), (True, False), (True, True)]
)


def run_seed(seed: int, immediate: bool, losses: bool) -> cluster.Cluster:
    """Run a job with relays, which have several shards if the seed is odd."""
    job = draw(seed, losses=losses)
    job.stands_by = True
    if immediate:
        job.newcomers = ()
    else:
        job.fences = tuple(sorted({*job.fences, *range(2, min(job.last) + 1)}))
    settle(job, seed)
    if seed % 2 or not job.machines:
        shard(job, seed)
    simulated = SteplessCluster(job) if immediate else cluster.Cluster(job)
    simulated.run()
    return simulated


def run_seeds(seeds: Iterable[int], immediate: bool, losses: bool) -> Counter[str]:
    """Run a job for each seed, and count what has happened."""
    counts: Counter[str] = Counter()
    for seed in seeds:
        simulated = run_seed(seed, immediate, losses)
        counts += simulated.machines.changes + getattr(simulated, "counts", Counter())
    return counts


@KINDS
def test_l6_a_change_of_route_changes_no_sum(immediate: bool, losses: bool) -> None:
    counts = run_seeds(range(8), immediate, losses)
    assert min(counts["left"], counts["returned"]) >= 1, counts


def test_l4_an_exhausted_rank_hears_from_a_new_relay_that_its_last_sum_is_stable() -> None:
    """The relay is lost after the other rank has received the next sum."""
    simulated = run_seed(217, immediate=False, losses=False)
    assert simulated.job.last == (2, 1) and len(simulated.machines.processes[0]) == 2
    assert all(worker.core.is_drained() for worker in simulated.workers)


@pytest.mark.long
@pytest.mark.timeout(0)
@KINDS
def test_l6_a_change_of_route_changes_no_sum_in_many_jobs(immediate: bool, losses: bool) -> None:
    counts = run_seeds(range(400), immediate, losses)
    assert counts["returned"] >= 50 and (counts["with exhausted ranks"] or not immediate), counts

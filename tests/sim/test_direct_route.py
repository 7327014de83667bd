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


def run_seeds(seeds: Iterable[int], immediate: bool, losses: bool) -> Counter[str]:
    """Run jobs with relays, of several shards in every other one, and count what has happened."""
    counts: Counter[str] = Counter()
    for seed in seeds:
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
        counts += simulated.machines.changes + getattr(simulated, "counts", Counter())
    return counts


@KINDS
def test_l6_a_change_of_route_changes_no_sum(immediate: bool, losses: bool) -> None:
    counts = run_seeds(range(8), immediate, losses)
    assert min(counts["left"], counts["returned"]) >= 1, counts


@pytest.mark.long
@pytest.mark.timeout(0)
@KINDS
def test_l6_a_change_of_route_changes_no_sum_in_many_jobs(immediate: bool, losses: bool) -> None:
    counts = run_seeds(range(400), immediate, losses)
    assert counts["returned"] >= 50 and (counts["with exhausted ranks"] or not immediate), counts

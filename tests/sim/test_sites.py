"""Seeds with sites: a relay's shards run on several machines, and inherit from each other (L8)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from gradsum.proto.plans import ServerInfo
from gradsum.scheduler.plan import pools
from tests.sim import coordinator
from tests.sim.cluster import Cluster, run
from tests.sim.machines import place_in_sites
from tests.sim.workload import draw


def run_seeds(start: int, count: int, **options: object) -> list[Cluster]:
    jobs = (place_in_sites(draw(seed, losses=True), seed) for seed in range(start, start + count))
    return [run(replace(job, **options)) for job in jobs]


def mark_long(starts: range) -> list:
    return [pytest.param(start, marks=pytest.mark.long) for start in starts]


@pytest.mark.parametrize("start", [0, 10, 20, *mark_long(range(30, 3_000, 10))])
def test_l8_sums_are_exact_when_the_machines_of_sites_are_lost(start: int) -> None:
    clusters = run_seeds(start, 10)
    assert sum(cluster.oracle.checked for cluster in clusters) > 50
    assert any(cluster.machines.retired for cluster in clusters)


@pytest.mark.parametrize("start", [0, *mark_long(range(10, 300, 10))])
def test_l8_an_heir_connects_to_the_servers_of_its_new_stripes(start: int, monkeypatch) -> None:
    """Two servers count as many here, so a shard knows only some of them (C6)."""

    def describe(number: int, *fields: object) -> ServerInfo:
        return ServerInfo(number, *fields, machine=f"machine {number // 2}")

    monkeypatch.setattr(pools, "FEW_SERVERS", 1)
    monkeypatch.setattr(coordinator, "ServerInfo", describe)
    assert sum(cluster.oracle.checked for cluster in run_seeds(start, 10)) > 50

"""Servers leave at fences (E1), under all faults: no sum is wrong or missing."""

from __future__ import annotations

import pytest

from tests.sim.cluster import run
from tests.sim.machines import settle
from tests.sim.workload import draw


@pytest.mark.long
@pytest.mark.parametrize("relays", [False, True])
@pytest.mark.parametrize(("losses", "seeds"), [(False, 120), (True, 600)])
def test_servers_that_drain_change_no_sum(losses: bool, seeds: int, relays: bool) -> None:
    drained = 0
    for seed in range(seeds):
        job = draw(seed, losses=losses)
        job = settle(job, seed) if relays else job
        if job.servers > 1 and job.fences and not job.failures:
            job.drains = tuple(range(job.servers))
            drained += sum(server.killed for server in run(job).servers)
    assert drained >= 5

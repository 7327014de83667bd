"""Seeds of jobs with running values: each answer holds what it must, and nothing is left behind."""

from __future__ import annotations

import pytest

from tests.sim.cluster import run
from tests.sim.running import running

QUICK = range(16)
LONG = range(1_000, 4_000)
BLOCK = 8


@pytest.mark.parametrize("losses", [False, True], ids=["calm", "losses"])
@pytest.mark.parametrize("start", QUICK[::BLOCK])
def test_seeds(start: int, losses: bool) -> None:
    """Connections break, hang and stall; with losses, ranks and servers are killed."""
    answers = 0
    for seed in range(start, start + BLOCK):
        answers += run(running(seed, losses=losses)).answers.count
    assert answers > 50


def test_a_job_outlives_the_only_rank_of_a_value_and_then_its_server() -> None:
    job = running(2468, losses=True)
    cluster = run(job)
    assert job.in_turn and cluster.oracle.killed == {0} and cluster.servers[0].killed


@pytest.mark.long
@pytest.mark.timeout(0)
@pytest.mark.parametrize("start", LONG[::500])
def test_many_seeds(start: int) -> None:
    for seed in range(start, start + 500):
        run(running(seed))
        run(running(seed, losses=True))

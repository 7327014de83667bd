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


@pytest.mark.long
@pytest.mark.timeout(0)
@pytest.mark.parametrize("start", LONG[::500])
def test_many_seeds(start: int) -> None:
    for seed in range(start, start + 500):
        run(running(seed))
        run(running(seed, losses=True))

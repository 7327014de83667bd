"""DDP, HSDP, FSDP2 and their calls have no race between two machines."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.device import two_machines
from tests.e2e.runner import ScenarioRunner
from tests.support import forks

pytestmark = pytest.mark.xdist_group("two machines")


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    runner = ScenarioRunner(
        tmp_path_factory.mktemp("runner"),
        script=Path(__file__).with_name("play_two_machines.py"),
        variables={"SIM_HABIT": "plain"} | forks.WITH_DEVICE,
        override_backend="1",
        drop_in="1",
        staging_bytes=str(two_machines.STAGING_BYTES),
    )
    with closing(runner):
        return runner.run(*two_machines.run_checks.scenarios)


@pytest.mark.parametrize("name", two_machines.WITHOUT_DEVICE | two_machines.WITH_DEVICE)
def test_a_check_passes_without_a_race(ranks, name):
    assert [rank[name] for rank in ranks] == [[]] * 4


@pytest.mark.parametrize("name", two_machines.PLANTED)
def test_a_planted_race_is_found(ranks, name):
    assert any(rank[name] for rank in ranks)

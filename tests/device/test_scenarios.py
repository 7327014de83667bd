"""Every scenario under every habit. Each habit has its own worker processes."""

from contextlib import closing

import pytest

from tests.device.habits import HABITS
from tests.device.runners import create_runner, group_habit
from tests.device.scenarios import collect

STOCK = {each.name for each in collect(*"backend checkpoints copies ddp fsdp node_sums".split())}
"""What stock DDP and FSDP2 use."""

DDP = {each.name for each in collect("ddp")}
IN_CI = {"side_stream": STOCK, "autocast": DDP, "npu": DDP}

ALWAYS_LONG = {each.name for each in collect("comparison", "experts", "pipelines")}
"""In CI, tests/cuda/test_systems.py trains experts and pipelines on GPUs."""


def is_long(runner, scenario):
    if runner == "plain":
        return scenario.name in ALWAYS_LONG
    return scenario.name not in IN_CI[runner]


@pytest.fixture(scope="module", params=list(map(group_habit, HABITS)))
def runner(request, tmp_path_factory):
    with closing(create_runner(tmp_path_factory.mktemp("runner"), request.param)) as runner:
        yield runner
        assert not runner.close()


@pytest.mark.parametrize("scenario", collect(), ids=lambda each: each.name)
def test_scenario(runner, scenario):
    runner.stop_services(keep=scenario)
    runner.run(scenario)

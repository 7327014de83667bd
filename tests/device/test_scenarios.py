"""Every scenario under every habit. Each habit has its own worker processes."""

from contextlib import closing

import pytest

from tests.device.habits import HABITS
from tests.device.runners import create_runner, group_habit
from tests.device.scenarios import collect

STOCK = {each.name for each in collect(*"backend checkpoints copies ddp fsdp node_sums".split())}
"""What stock DDP and FSDP2 use. The other scenarios meet further habits in the long tests."""


def is_long(runner, scenario):
    return runner != "plain" and scenario.name not in STOCK


@pytest.fixture(scope="module", params=[group_habit(it, forked=it != "plain") for it in HABITS])
def runner(request, tmp_path_factory):
    habit, folder = request.param, tmp_path_factory.mktemp("runner")
    # One habit's workers are new interpreters, which must also shut down cleanly with a device.
    with closing(create_runner(folder, habit, forked=habit != "plain")) as runner:
        yield runner
        assert not runner.close()


@pytest.mark.parametrize("scenario", collect(), ids=lambda each: each.name)
def test_scenario(runner, scenario):
    runner.stop_services(keep=scenario)
    runner.run(scenario)

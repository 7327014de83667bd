"""Every scenario under every habit. Each habit has its own worker processes."""

from contextlib import closing

import pytest

from tests.device.habits import HABITS
from tests.device.runners import create_runner
from tests.device.scenarios import collect


@pytest.fixture(scope="module", params=list(HABITS))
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

"""Every scenario under every habit. Each habit has its own worker processes."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.device.habits import HABITS
from tests.device.scenarios import collect
from tests.e2e.runner import ScenarioRunner


@pytest.fixture(scope="module", params=list(HABITS))
def runner(request, tmp_path_factory):
    variables = {"SIM_HABIT": request.param, "SIM_DEVICE": HABITS[request.param].device_type}
    script = Path(__file__).with_name("play.py")
    with closing(
        ScenarioRunner(tmp_path_factory.mktemp("runner"), script=script, variables=variables)
    ) as runner:
        yield runner
        assert not runner.close()


@pytest.mark.parametrize("scenario", collect(), ids=lambda each: each.name)
def test_scenario(runner, scenario):
    runner.stop_services(keep=scenario)
    runner.run(scenario)

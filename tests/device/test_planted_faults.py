"""The simulator notices each planted bug, but not its correct form, and scenarios fail for them."""

from contextlib import closing

import pytest

from tests.device import planted
from tests.device.runners import create_runner, group_habit
from tests.e2e.runner import ScenarioFailed


@pytest.fixture(scope="module", params=[group_habit("plain"), group_habit("npu")])
def runner(request, tmp_path_factory):
    with closing(create_runner(tmp_path_factory.mktemp("runner"), request.param)) as runner:
        yield runner


@pytest.fixture(scope="module")
def ranks(runner):
    return runner.run(*planted.plant_everything.scenarios)


def test_the_simulator_tells_bugs_from_their_correct_forms(ranks):
    for rank in ranks:
        assert rank["bugs"] == dict.fromkeys(rank["bugs"], [True, False])


def test_a_scenario_without_a_fault_passes(ranks):
    assert [rank["scenarios"]["planted-none"] for rank in ranks] == [None, None]


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("race", "without waiting for"),
        ("operand", "Expected all tensors to be on the same device"),
        ("context", "which belongs to another rank"),
        ("result", "tensor 0: Tensor-likes are not close"),
        ("budget", "data_parallel, step 2"),
    ],
)
def test_a_fault_fails_its_scenario(ranks, fault, message):
    for rank in ranks:
        assert message in rank["scenarios"][f"planted-{fault}"]


def test_a_failed_scenario_fails_its_test(runner, ranks):
    (race,) = (each for each in planted.planted.scenarios if each.name == "planted-race")
    with pytest.raises(ScenarioFailed) as raised:
        runner.run(race)
    assert "without waiting for" in "".join(raised.value.__notes__)

"""``nan_guard`` leaves no trace of a bad step, with optimizers that gradsum does not wrap."""

import pytest

from tests.e2e import guarded_programs
from tests.e2e.guarded_programs import BAD_STEP, SETUPS, STEPS
from tests.promises.models import compute_mean_loss, flatten, make_mlp, train
from tests.promises.results import assert_close, run_programs

PROGRAMS = "with_ddp", "with_push_pull", "with_local_parameters", "with_a_clipped_infinity"


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    folder = tmp_path_factory.mktemp("programs")
    return run_programs(guarded_programs.__name__, PROGRAMS, folder, GRADSUM_NAN_GUARD="1")


@pytest.mark.parametrize("program", ["with_ddp", "with_push_pull"])
@pytest.mark.parametrize("setup", SETUPS)
def test_a_job_equals_one_process_that_leaves_out_the_batch(program, setup, results):
    model = make_mlp()
    optimizer, read_rest = setup(model)
    train(model, optimizer, [step for step in range(STEPS) if step != BAD_STEP], compute_mean_loss)
    for found in results[program]:
        assert_close([[BAD_STEP], flatten(model), read_rest()], found[setup.__name__])


def test_a_step_raises_before_its_optimizer_or_a_hook_sees_the_gradient(results):
    expected = [
        [[1], "0.750", None],
        [[1], "0.750", None],
        [[1], "0.750", None],
        [[1], "0.750", 2],
        [[0], "0.875", 1],
    ]
    assert results["with_local_parameters"] == [expected] * 2


def test_an_infinity_raises_although_a_hook_clips_it(results):
    assert results["with_a_clipped_infinity"] == [[[1], "0.750", None]] * 2

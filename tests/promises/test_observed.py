"""What gradsum observes of a script, such as its steps, is true and leaves the script alone."""

import pytest

from tests.promises.results import run_programs

EXPECTED = {
    "steps_of_push_pull": [5, True],  # these two run before any program has created an optimizer
    "steps_of_a_state": [4, True],
    "steps_beside_an_unused_optimizer": [30, True],
    "sums_before_the_first_step": [0, False],
    "steps_of_two_optimizers": [5, True],
    "steps_of_folds": [20, True],
    "skipped_steps": [8, True],
    "work_in_the_status": [True] * 3,
    "copies_of_a_model": [[False] * 5, True],
    "guard_and_local_optimizers": [
        [[1], "0.750", None],
        [[], "0.750", None],
        [[], "0.750", None],
        [[1], "0.750", 2],
        [[0], "0.875", 1],
    ],
    "guard_and_an_optimizer_that_clips": [[1], "0.750", None],
    "guard_of_0_3": [[[], "nan", None], True],
}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    return run_programs("tests.promises.observed", EXPECTED, tmp_path_factory.mktemp("observed"))


@pytest.mark.parametrize("name", EXPECTED)
def test_a_program_returns_the_right_values(name, results):
    assert results[name] == [EXPECTED[name]] * 2

"""The status counts the steps of each kind of loop as the page on monitoring says."""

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
}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    return run_programs("tests.e2e.step_programs", EXPECTED, tmp_path_factory.mktemp("programs"))


@pytest.mark.parametrize("name", EXPECTED)
def test_the_status_has_the_steps_and_their_duration(name, results):
    assert results[name] == [EXPECTED[name]] * 2

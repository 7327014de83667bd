"""Unusual uses of torch.distributed give the same results on the backend as on Gloo."""

import pytest

from tests.e2e import stock_programs
from tests.promises.results import assert_close, run_programs


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    folder = tmp_path_factory.mktemp("programs")
    return run_programs(stock_programs.__name__, ["on_gloo", "on_gradsum"], folder)


@pytest.mark.parametrize("name", [program.__name__ for program in stock_programs.PROGRAMS])
def test_a_program_has_the_results_of_gloo(name, results):
    for expected, found in zip(results["on_gloo"], results["on_gradsum"], strict=True):
        assert_close(expected[name], found[name])

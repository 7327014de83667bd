"""Callbacks and subclasses see the same events and values on two ranks as in a stock Trainer."""

import pytest

from tests.frameworks import habit_programs
from tests.promises.results import assert_close, run_programs
from tests.support import forks

SCRIPTS = {
    "early_stopping": habit_programs.stop_early_by_one_of_two_datasets,
    "own_format": habit_programs.load_the_best_model_from_an_own_format,
    "evaluation": habit_programs.evaluate_in_a_callback,
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_has_the_results_of_a_stock_trainer(name, tmp_path_factory, monkeypatch):
    folder = tmp_path_factory.mktemp("elastic")
    results = run_programs(habit_programs.__name__, [name], folder, **forks.WITH_TRAINER)
    monkeypatch.chdir(tmp_path_factory.mktemp("stock"))
    assert_close([SCRIPTS[name](1)] * 2, results[name])

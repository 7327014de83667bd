"""Programs that operate gradsum give what they gave with 0.4.0, which results.json has recorded."""

import json
from pathlib import Path

import pytest

from tests.promises.results import list_differences
from tests.promises.v0_4_0.commands.programs import PROGRAMS, run_program

RECORDED = json.loads(Path(__file__).with_name("results.json").read_text())
LONG = (
    "bench_with_short_numbers",
    "run_on_two_nodes_with_a_restart",
    "run_with_a_group_for_each_fold",
    "run_with_a_suspended_worker",
    "tune_an_optimizer",
)


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.long] * (name in LONG)) for name in PROGRAMS]
)
def test_a_program_gives_the_results_of_0_4_0(name, tmp_path):
    found = json.loads(json.dumps(run_program(name, tmp_path)))
    assert not list(list_differences(RECORDED[name], found, name))

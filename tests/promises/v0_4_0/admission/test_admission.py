"""A job admits and refuses the processes that 0.4.0 did, as results.json has recorded."""

import json
from pathlib import Path

import pytest

from tests.promises.results import list_differences
from tests.promises.v0_4_0.admission.programs import PROGRAMS, run

RECORDED = json.loads(Path(__file__).with_name("results.json").read_text())


@pytest.mark.long
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_gives_the_results_of_0_4_0(name):
    assert not list(list_differences(RECORDED[name], run(name)["result"], name))

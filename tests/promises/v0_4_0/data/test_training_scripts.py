"""Training scripts for jobs of a fixed size compute what they did with release 0.4.0."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.promises.results import list_differences, run_programs
from tests.promises.v0_4_0.data import programs
from tests.promises.v0_4_0.data.record import run_on_two_nodes

RECORDED = json.loads(Path(__file__).with_name("values.json").read_text())


@pytest.fixture(scope="module")
def results(request, tmp_path_factory):
    """The results of the selected programs, which share two processes."""
    tests = [item for item in request.session.items if item.path == request.path]
    names = [item.callspec.params["name"] for item in tests if hasattr(item, "callspec")]
    return run_programs(programs.__name__, names, tmp_path_factory.mktemp("programs"))


@pytest.mark.parametrize("name", programs.PROGRAMS)
def test_a_program_of_two_ranks_returns_its_recorded_values(name, results):
    assert not list(list_differences(RECORDED[name], results[name], "rank"))


def test_two_nodes_with_a_relay_return_their_recorded_values(tmp_path):
    values = run_on_two_nodes(tmp_path)
    assert not list(list_differences({name: RECORDED[name] for name in values}, values, "program"))

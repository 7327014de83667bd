"""Condensing changes no bit of any kind of call, also for special numbers and runs of zeros."""

import pytest

from tests.e2e import condensed_programs
from tests.promises.results import run_programs


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    return {
        condense: run_programs(
            condensed_programs.__name__,
            condensed_programs.PROGRAMS,
            tmp_path_factory.mktemp("programs"),
            GRADSUM_TRANSPORT="tcp",
            GRADSUM_CONDENSE=condense,
        )
        for condense in ("true", "false")
    }


@pytest.mark.parametrize("name", condensed_programs.PROGRAMS)
def test_a_program_has_the_same_bits_with_and_without_condensing(name, results):
    assert results["true"][name] == results["false"][name]

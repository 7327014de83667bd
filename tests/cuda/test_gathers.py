"""In a backward pass, FSDP's gathers return before their kernels end, and no harm comes of it."""

import json
import re

import pytest

from tests.cuda import jobs
from tests.gpu.gather_checks import CHECKS

FORKS = jobs.list_cases("forks")


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    cases = [*FORKS, *(f"gathers.{name}" for name in (*CHECKS, "killed_neighbor"))]
    folder = tmp_path_factory.mktemp("gathers")
    return jobs.run_job(folder, "gradsum", cases)


@pytest.mark.parametrize("name", CHECKS)
def test_the_right_gathers_return_early_and_keep_their_bits(job, name):
    jobs.assert_own_contexts(job, f"gathers.{name}")  # and the case's own assertions


@pytest.mark.parametrize("case", FORKS)
def test_training_leaves_no_garbage_that_aborts_a_forked_loader(job, case):
    assert job.read(case) == [case != "forks.leaked_event"] * 4


def test_no_optimizer_uses_the_output_of_an_aborted_kernel(job):
    record = json.loads((job.folder / "gathers.killed_neighbor.2.json").read_text())
    errors = record["value"]["errors"]
    assert list(errors) == ["hook", "backward", "handler"]
    for error in errors.values():
        assert re.search(r"all_gather .*\b(rank|worker) 3\b", error), errors
    assert not record["value"]["has_changed"]

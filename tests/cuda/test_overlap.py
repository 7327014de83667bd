"""FSDP2's scatters overlap with the backward pass, keep their bits, and block where they must."""

import re

import pytest

from tests.cuda import jobs
from tests.gpu.overlap_checks import HABITS

OPTIONS = {"variables": {"GRADSUM_STAGING_BYTES": "2M"}}


@pytest.fixture(scope="module", params=[1, pytest.param(2, marks=pytest.mark.long)])
def job(request, tmp_path_factory):
    cases = [f"overlap.{name}" for name in (*HABITS, "failed_scatter")]
    folder = tmp_path_factory.mktemp("overlap")
    return jobs.run_job(folder, "gradsum", cases, gpus=request.param, **OPTIONS)


@pytest.mark.parametrize("habit", HABITS)
def test_gradients_have_the_bits_of_calls_that_block(job, habit):
    jobs.assert_own_contexts(job, f"overlap.{habit}")  # and the case's own assertions


def test_each_reason_for_blocking_has_one_line(job):
    log = re.sub(r"\. Also, sums block.*", "", job.log)  # the summaries repeat some reasons
    lines = re.findall("sums block the backward pass.*", log)
    parts = ["post_accumulate", "uses a gradient", "alias", "set_all_reduce_hook", "replaces"]
    parts += ["offloads", "partial sum"]
    assert [sum(part in line for line in lines) for part in parts] == [1] * len(lines), lines


def test_no_optimizer_uses_the_zeros_of_a_failed_scatter(job):
    assert all(job.read("overlap.failed_scatter"))


@pytest.mark.long
def test_a_gather_that_meets_a_scatter_is_named(tmp_path):
    job = jobs.run_job(tmp_path, "gradsum", ["overlap.different_calls"], gpus=1, **OPTIONS)
    for error in job.read("overlap.different_calls"):
        assert re.search("rank 0 calls all_gather .*call 2.* rank 1 calls reduce_scatter", error)

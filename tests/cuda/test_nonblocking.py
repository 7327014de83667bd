"""An asynchronous reduce-scatter of a backward pass returns at once, without any flag."""

import json
import re

import pytest

from tests.cuda import jobs
from tests.gpu.async_checks import CHECKS

SHORT, LONG = "nonblocking.short_training", "nonblocking.long_training"
BLOCKS = "sums block the backward pass.*--nonblocking"


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    cases = [SHORT, *(f"nonblocking.{name}" for name in (*CHECKS, "shared_streams", "killed_rank"))]
    folder = tmp_path_factory.mktemp("nonblocking")
    return jobs.run_job(folder, "gradsum", cases, flags="--verify")


@pytest.mark.parametrize("name", CHECKS)
def test_a_call_ends_in_time(job, name):
    jobs.assert_own_contexts(job, f"nonblocking.{name}")  # and the case's own assertions


def test_the_shards_share_no_stream_with_a_script(job):
    assert job.read("nonblocking.shared_streams") == [0] * 4


def test_verify_checks_the_sums(job):
    assert re.search(r"--verify: .* 12 reduce-scatters.* all were right", job.log), job.tail
    assert not re.search(BLOCKS, job.log)


def test_a_lost_rank_fails_the_pass_and_the_work(job):
    errors = json.loads((job.folder / "nonblocking.killed_rank.1.json").read_text())["value"]
    assert len(errors) == 2
    for error in errors:
        assert re.search(r"reduce_scatter .*\b(rank|worker) 3\b", error), errors


@pytest.mark.long
def test_the_bits_are_those_of_calls_that_block_and_say_so(job, tmp_path):
    options = {"backend": "gradsum", "variables": {"GRADSUM_STRICT": "1"}}
    blocking = jobs.run_job(tmp_path, "gradsum", [SHORT], **options)
    jobs.assert_success(blocking)
    assert blocking.read(SHORT) == job.read(SHORT)
    assert len(re.findall(f"INFO.*{BLOCKS}", blocking.log)) == 1, blocking.tail
    assert re.search(f"bottleneck: .*{BLOCKS}", blocking.log), blocking.tail


@pytest.mark.long
def test_the_backend_gradsum_overlaps_on_request(job, tmp_path):
    named = jobs.run_job(tmp_path, "gradsum", [SHORT], backend="gradsum", flags="--nonblocking")
    assert named.read(SHORT) == job.read(SHORT)
    assert not re.search(BLOCKS, named.log)


@pytest.mark.long
def test_compare_all_switches_between_the_calls(tmp_path):
    flags = "--compare-all"
    stock, ours = jobs.run_both(tmp_path, [LONG], flags=flags)
    jobs.assert_success(ours)
    jobs.assert_same_values(stock, ours, LONG)
    assert re.search("--compare-all: step time .* Continuing with", ours.log), ours.tail

"""``--verify`` on two machines of two GPUs: right results pass, and planted faults are named."""

import re

import pytest

from tests.cuda import jobs

pytestmark = pytest.mark.long

CASES = jobs.list_cases("verify")
FLAGS = "--verify"
SMALL_WINDOWS = {"GRADSUM_STAGING_BYTES": "1M"}


@pytest.fixture(scope="module")
def job(tmp_path_factory, cases):
    folder = tmp_path_factory.mktemp("verify")
    return jobs.run_job(folder, "gradsum", cases, flags=FLAGS, variables=SMALL_WINDOWS)


@pytest.mark.parametrize(
    ("case", "kinds", "overlaps"),
    [
        ("verify.ddp", {"all-reduce"}, []),
        ("verify.fsdp2", {"all-gather", "reduce-scatter"}, ["late", "early"]),
        ("verify.fsdp2_without_synchronizing", {"all-gather", "reduce-scatter"}, ["late"]),
        ("verify.hsdp", {"all-reduce"}, ["late"]),
        ("verify.fsdp1", {"all-gather", "reduce-scatter"}, []),
        ("verify.plain_calls", {"all-reduce", "all-gather", "reduce-scatter"}, []),
    ],
)
def test_right_results_pass_and_keep_their_bits_and_overlap(job, case, kinds, overlaps):
    for found in job.read(case):
        assert found["mismatches"] == []
        assert set(found["calls"]) == kinds
        assert found["backends"] == ["the general path"]
        assert [found["value"], found["late"], found["early"]] == found["unchecked"]
        assert all(found[overlap] for overlap in overlaps)
    jobs.assert_own_contexts(job, case)


@pytest.mark.parametrize("case", ["verify.overflows"])
def test_overflows_raise_no_alarm(job, case):
    for found in job.read(case):
        assert found["mismatches"] == []
        assert found["value"] == "inf"
        assert 7 <= found["overflows"] < found["calls"]["reduce-scatter"]


@pytest.mark.parametrize(
    ("case", "ranks", "text"),
    [
        ("verify.wrong_scale", [2, 3], r"all_reduce of 197376 x float32 with SUM"),
        ("verify.stale_cached_piece", range(4), r"all_gather of 16448 x float32 per rank"),
        ("verify.swapped_windows", range(4), r"reduce_scatter of 262144 x float32 per rank"),
        ("verify.late_sum_in_the_wrong_gradient", range(4), r"reduce_scatter .* The gradient"),
        ("verify.missing_wait_for_an_upload", range(4), r"all_gather .* is 0.0 instead of \d.5"),
        ("verify.missing_wait_for_a_sum", range(4), r"all_reduce of 64 .* instead of 8.0"),
    ],
)
def test_a_planted_fault_names_the_call_and_the_rank(job, case, ranks, text):
    for rank, found in enumerate(job.read(case)):
        assert bool(found["mismatches"]) == (rank in ranks), (rank, found)
        for mismatch in found["mismatches"]:
            assert re.match(f"on rank {rank}, the {text}", mismatch), mismatch


def test_the_job_ends_cleanly(job):
    jobs.assert_success(job)
    jobs.assert_finalized(job)

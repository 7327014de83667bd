"""CUDA's lazy loading blocks no transfer between machines that torchrun would complete."""

import pytest

from tests.cuda import jobs

CASES = jobs.list_cases("loading")


@pytest.fixture(scope="module")
def flags():
    return ""  # without encryption, NCCL runs these calls


@pytest.mark.parametrize("case", CASES)
def test_values(stock, ours, case):
    jobs.assert_same_values(stock, ours, case)
    jobs.assert_own_contexts(ours, case)


def test_the_job_ends_cleanly(ours):
    jobs.assert_success(ours)
    jobs.assert_finalized(ours)


@pytest.fixture(scope="module")
def copies(tmp_path_factory):
    return jobs.run_job(
        tmp_path_factory.mktemp("copies"), "gradsum", jobs.list_cases("send_copies")
    )


def test_a_blocking_send_pins_only_a_batch(copies):
    assert copies.read("send_copies.largest_pinned_buffer") == [4 << 20] * 4


def test_a_failed_upload_fails_all_ranks_with_its_cause(copies):
    for record in copies.read_records("send_copies.failed_upload"):
        assert "MemoryError: planted" in record["error"], record

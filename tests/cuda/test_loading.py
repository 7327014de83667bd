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

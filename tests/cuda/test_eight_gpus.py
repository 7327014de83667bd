"""Two machines of eight GPUs have torchrun's results."""

import pytest

from tests.cuda import jobs

pytestmark = pytest.mark.long

CASES = [f"training.{name}" for name in ("ddp", "ddp_unused", "hsdp", "fsdp2", "fsdp1")]


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    folder = tmp_path_factory.mktemp("eight")
    return jobs.run_both(folder, CASES, gpus=8)


@pytest.mark.parametrize("case", CASES)
def test_values(both, case):
    stock, ours = both
    jobs.assert_same_values(stock, ours, case)
    jobs.assert_own_contexts(ours, case)
    assert jobs.measure_nccl_share(stock, ours, case) < 0.2


def test_the_job_ends_cleanly(both):
    for job in both:
        jobs.assert_success(job)

"""The Trainer, Lightning, DeepSpeed and megatron-core have torchrun's results."""

import pytest

from tests.cuda import jobs

pytestmark = pytest.mark.long

CASES = jobs.list_cases("trainer", "lightning", "zero", "megatron")
KEYLESS = ["zero.stage2", "zero.stage3", "trainer.fsdp2_bf16"]


@pytest.mark.parametrize("case", CASES)
def test_values(stock, ours, flags, case):
    jobs.assert_same_values(stock, ours, case)
    assert ours.read(case, "new_contexts") == stock.read(case, "new_contexts")
    if not flags or ".ddp" in case or "stage2" in case:
        assert jobs.measure_nccl_share(stock, ours, case) < 0.5


def test_the_job_ends_cleanly(stock, ours):
    jobs.assert_success(stock)
    jobs.assert_success(ours)
    jobs.assert_finalized(ours)


def test_the_gathers_of_zero_3_return_early_and_keep_their_bits(tmp_path):
    job = jobs.run_job(tmp_path, "gradsum", ["gathers.zero3"])
    for early, blocking in job.read("gathers.zero3"):
        assert early == blocking > 6  # the first pass has six, and prefetches none


def test_zero_sends_one_copy_to_the_host_with_local_group(tmp_path):
    cases = ["machine_sums.zero_1", "machine_sums.zero_2"]
    job = jobs.run_job(tmp_path, "gradsum", cases, flags="--local group")
    jobs.assert_success(job)
    for case in cases:
        for rank in job.read(case):
            assert rank["error"] < 1e-5, case
            # One copy of the gradients, and this machine's half of the weights for their gather.
            assert rank["copies"] == pytest.approx(1.5, abs=0.05), case


def test_frameworks_without_keys(tmp_path):
    stock = jobs.run_job(tmp_path / "torchrun", "torchrun", KEYLESS)
    ours = jobs.run_job(tmp_path / "gradsum", "keyless", KEYLESS)
    for case in KEYLESS:
        jobs.assert_same_values(stock, ours, case)
        assert jobs.measure_nccl_share(stock, ours, case) < 0.5
    jobs.assert_success(ours)

"""Scripts of plain torch have torchrun's results, on two machines of two GPUs.

The jobs run only the selected cases, as with ``-k "order and default"``.
"""

import pytest

from tests.cuda import jobs

MODULES = ("training", "calls", "order")
# Under torchrun too, it creates a context on GPU 0. That would hide those of later cases.
LAST = "training.checkpoints"
CASES = sorted(jobs.list_cases(*MODULES), key=lambda case: case == LAST)
REPLICATED = [case for case in CASES if case.startswith(("training.ddp", "training.hsdp"))]
REPLICATED += ["calls.sums_of_a_split_group", "calls.sums_of_a_mesh"]
SHARDED = ["training.fsdp2", "training.fsdp2_bf16", "training.fsdp2_offload", "training.fsdp1"]


@pytest.mark.parametrize("case", CASES)
def test_values(stock, ours, case):
    jobs.assert_same_values(stock, ours, case)
    jobs.assert_one_order(ours, case)
    if case == LAST:
        assert ours.read(case, "new_contexts") == stock.read(case, "new_contexts")
    else:
        jobs.assert_own_contexts(ours, case)


@pytest.mark.parametrize("case", REPLICATED)
def test_sums_leave_nccl(stock, ours, case):
    assert jobs.measure_nccl_share(stock, ours, case) < 0.2  # the first broadcast may stay


@pytest.mark.parametrize("case", SHARDED)
def test_shards_leave_nccl_by_default(stock, ours, flags, case):
    share = jobs.measure_nccl_share(stock, ours, case)
    assert share > 0.9 if flags else share < 0.2


def test_the_job_ends_cleanly(stock, ours):
    jobs.assert_success(stock)
    jobs.assert_success(ours)
    jobs.assert_finalized(ours)

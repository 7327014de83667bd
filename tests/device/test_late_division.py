"""DDP's late division on two machines of three simulated GPUs."""

import numpy as np
import pytest

from tests.device.budgets import BUDGETS
from tests.device.cluster import run_job
from tests.device.cluster.launch_order import count_orders, find_conflicts

GPUS = 3
pytestmark = pytest.mark.timeout(2000)


def test_gpus_sum_first_and_the_mean_is_rounded_once(tmp_path):
    cases = [f"means-ddp-{name}" for name in ("float32", "unused", "views", "static")]
    job = run_job(tmp_path / "job", "run", GPUS, [*cases, "captured-ddp"], encrypts=False)
    assert job.exit_codes == [0, 0], job.log[-8000:]
    for case in cases:
        for rank in job.read(case):
            assert rank["found"] == rank["wanted"], case
            assert rank["scatters"] == 1 and rank["syncs"] <= BUDGETS["data_parallel"].limit, case
    for rank in job.read("captured-ddp"):
        found, wanted = (np.concatenate(rank[kind]) for kind in ("gradients", "expected"))
        np.testing.assert_allclose(found, wanted, atol=1e-6)
    assert "sums block" not in job.log and "take the relay" not in job.log


@pytest.mark.long
def test_nccl_has_one_order_under_random_delays(tmp_path):
    job = run_job(tmp_path / "job", "run", GPUS, ["orders-ddp-2"])
    ranks = job.read("orders-ddp-2")
    assert not any(map(find_conflicts, zip(*(rank["runs"] for rank in ranks), strict=True)))
    assert all(count_orders(rank["runs"]) == 1 for rank in ranks)

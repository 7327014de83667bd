"""Without flags, sharded training has torchrun's values, with keys and without.

Machines with unequal numbers of GPUs give their shards to the general path, or else to NCCL.
"""

import pytest

from tests.cuda import jobs

pytestmark = pytest.mark.long

UNEQUAL = ["training.ddp", "training.fsdp2", "training.fsdp1", "nonblocking.uneven_training"]


@pytest.fixture(scope="module")
def unequal_stock(tmp_path_factory):
    return jobs.run_job(tmp_path_factory.mktemp("unequal"), "torchrun", UNEQUAL, missing_gpus=1)


@pytest.mark.parametrize("launcher", ["gradsum", "keyless"])
def test_unequal_machines(unequal_stock, tmp_path, launcher):
    ours = jobs.run_job(tmp_path, launcher, UNEQUAL, missing_gpus=1)
    for case in UNEQUAL:
        jobs.assert_same_values(unequal_stock, ours, case)
    jobs.assert_success(ours)
    if launcher == "gradsum":
        assert not any(sum(ours.read(case, "crossing_bytes")) for case in UNEQUAL)
        assert "all_gather takes the general path, because" in ours.log
    else:
        assert jobs.measure_nccl_share(unequal_stock, ours, "training.fsdp2") > 0.9
        assert "all_gather stays with Gloo or NCCL, because" in ours.log

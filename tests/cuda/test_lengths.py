"""Models train as under torchrun once their group has no names left for new lengths."""

import pytest

from tests.cuda import jobs

pytestmark = pytest.mark.long

MODELS = ["ddp", "ddp_sync_batch_norm", "ddp_unused", "ddp_join", "hsdp"]
CASES = ["lengths.use_up_names", *(f"training.{name}" for name in MODELS), "lengths.count_parts"]


@pytest.fixture(scope="module")
def stock(tmp_path_factory):
    return jobs.run_job(tmp_path_factory.mktemp("torchrun"), "torchrun", CASES)


@pytest.mark.parametrize("flags", ["", "--local group"])
def test_buckets_are_summed_in_parts(tmp_path, stock, flags):
    ours = jobs.run_job(tmp_path, "gradsum", CASES, flags=flags)
    jobs.assert_success(ours)
    assert all(ours.read("lengths.count_parts"))
    for case in CASES[1:-1]:
        jobs.assert_same_values(stock, ours, case)

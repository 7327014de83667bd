"""``--compare-all`` keeps torchrun's results across its switches, on two machines of two GPUs."""

import re

import pytest

from tests.cuda import jobs

pytestmark = pytest.mark.long

FLAGS = "--compare-all"
TRAINING = "fsdp2 fsdp2_bf16 fsdp2_offload hsdp fsdp1 fsdp1_hybrid tensor_parallel checkpoints"
SWITCHED = [f"training.{name}" for name in TRAINING.split()]
SWITCHED += ["comparison.forms", "zero.stage2_bf16", "zero.stage3_bf16"]
DECIDED = ["comparison.zero2", "comparison.zero3", "comparison.trainer_lora"]
CASES = SWITCHED + DECIDED


@pytest.fixture(scope="module")
def switched(tmp_path_factory, cases):
    chosen = ["comparison.alternate", *(case for case in cases if case in SWITCHED)]
    return jobs.run_job(tmp_path_factory.mktemp("switched"), "gradsum", chosen, flags=FLAGS)


@pytest.mark.parametrize("case", SWITCHED)
def test_switches_within_passes_keep_the_values(stock, switched, case):
    jobs.assert_same_values(stock, switched, case)
    jobs.assert_success(switched)
    if "fsdp" in case or case.startswith("zero"):
        assert 0.1 < jobs.measure_nccl_share(stock, switched, case) < 0.9


@pytest.mark.parametrize("case", DECIDED)
def test_nccl_takes_over_after_a_whole_comparison(tmp_path, stock, case):
    ours = jobs.run_job(tmp_path, "gradsum", [case], flags=FLAGS, device_id=False)
    jobs.assert_same_values(stock, ours, case)
    jobs.assert_success(ours)
    jobs.assert_finalized(ours)
    (verdict,) = re.findall("gradsum --compare-all: (.*)", ours.log)
    assert verdict.endswith("Continuing with NCCL, which is not encrypted.")
    assert ("With --compare instead" in verdict) == (case == "comparison.zero2")
    assert ours.log.count("its gather cache was freed") == 2
    assert not re.search("WARNING.*(not encrypted|bypass)", ours.log)

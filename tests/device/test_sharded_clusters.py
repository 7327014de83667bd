"""``--collectives`` on two machines of simulated GPUs. The tests share one job for each mode.

Reading a case also requires that the simulator has found no race in it.
"""

import json
import re

import numpy as np
import pytest

from tests.device.cluster import GRADIENT_BYTES, STAGING_BYTES, run_job, share_job
from tests.device.cluster.launch_order import count_orders, find_conflicts
from tests.gpu import async_checks, overlap_checks
from tests.gpu.sharded_checks import CALLS, COUNT, TOLERANCES

MODES, UNITS = ("gather", "all"), ("layers", "whole")
FORMS = [(mode, name) for mode in MODES for name in CALLS if (mode, name) != ("gather", "factors")]
"""NCCL's stand-in has no PREMUL_SUM."""
HABITS = ("float32", "divided", "uneven", "reads", "alias", "large")
GATHERS = ("fsdp1", "uneven", "own")

pytestmark = [pytest.mark.timeout(2100), pytest.mark.xdist_group("sharded")]
each_mode = pytest.mark.parametrize("mode", MODES)


def is_long(mode=None, **_):
    return mode == "gather"


def list_cases(mode):
    return [
        "sharded_costs-call",
        *(f"sharded_large-fsdp-{units}" for units in UNITS),
        *(f"sharded_weights-fsdp-{policy}" for policy in TOLERANCES),
        *(f"sharded_form-call-{name}" for each, name in FORMS if each == mode),
        *(f"sharded_overlap-fsdp-{habit}" for habit in HABITS if mode == "all"),
        *(f"sharded_gathers-fsdp-{name}" for name in GATHERS),
        "sharded_padding-call",
        "sharded_orders-fsdp-3",
        "sharded_save-fsdp",
        *(f"sharded_async-call-{name}" for name in async_checks.CHECKS if mode == "all"),
        *(["sharded_async_costs-call", "sharded_unawaited-call"] if mode == "all" else []),
        *(["sharded_planted-fsdp"] if mode == "all" else []),
    ]


@pytest.fixture(params=[2, pytest.param(8, marks=pytest.mark.long)])
def job(request, tmp_path_factory, mode):
    return share_job(request, tmp_path_factory, mode, request.param, list_cases(mode))


def count_copies(ranks, way):
    """Return how many copies of the large model have crossed the bus of each machine."""
    return np.reshape([rank[way] for rank in ranks], (2, -1)).sum(1) / GRADIENT_BYTES


@each_mode
def test_the_launchers_succeed(job):
    assert job.exit_codes == [0, 0], job.log[-8000:]


@each_mode
@pytest.mark.parametrize("policy", TOLERANCES)
def test_weights_equal_those_of_stock_fsdp(job, mode, policy):
    for rank in job.read(f"sharded_weights-fsdp-{policy}"):
        assert rank["has_equal_bits"] or mode == "all"
        assert rank["error"] <= TOLERANCES[policy]


@each_mode
@pytest.mark.parametrize("call", ["gather", "cached", "scatter"])
def test_a_call_crosses_the_bus_once_in_bounded_memory(job, mode, call):
    ranks = [rank[call] for rank in job.read("sharded_costs-call")]
    is_carried = mode == "all" or call != "scatter"
    for way in "to_host", "to_device":
        for copies in count_copies(ranks, way):
            assert 0.5 <= copies <= 1.05 if is_carried else copies == 0
    for rank in ranks:
        assert rank["carried"] == is_carried * GRADIENT_BYTES // len(ranks)
        assert rank["device"] <= STAGING_BYTES and 0 < rank["pinned"] <= STAGING_BYTES


@each_mode
@pytest.mark.parametrize("units", UNITS)
def test_a_pass_of_fsdp_keeps_these_bounds(job, mode, units):
    ranks, calls = job.read(f"sharded_large-fsdp-{units}"), 3 if mode == "all" else 2
    for way in "to_host", "to_device":
        assert count_copies([rank["ours"] for rank in ranks], way).max() <= 1.05 * calls
    for rank in ranks:
        ours, stock = rank["ours"], rank["stock"]
        assert (ours["carried"], stock["carried"]) == (calls * GRADIENT_BYTES // len(ranks), 0)
        assert ours["device"] - stock["device"] <= STAGING_BYTES
        assert 0 < ours["pinned"] <= STAGING_BYTES


@each_mode
def test_nccl_has_one_order_under_random_delays(job):
    ranks = job.read("sharded_orders-fsdp-3")
    for logs in zip(*(rank["warm_up"] + rank["runs"] for rank in ranks), strict=True):
        assert all(logs) and not find_conflicts(logs)
    for rank in ranks:
        assert count_orders(rank["runs"]) == 1 and rank["carried"] > 0


@pytest.mark.parametrize(("mode", "name"), FORMS)
def test_each_form_of_a_call_is_carried_and_exact(job, name):
    for rank in job.read(f"sharded_form-call-{name}"):
        assert rank["error"] is None, rank["error"]


@pytest.mark.parametrize("mode", ["all"])
@pytest.mark.parametrize("habit", HABITS)
def test_scatters_overlap_without_a_race_and_keep_their_bits(job, habit):
    assert job.read(f"sharded_overlap-fsdp-{habit}")[0]["ahead"] == overlap_checks.HABITS[habit]


@pytest.mark.parametrize("mode", ["all"])
def test_the_simulator_finds_a_sum_that_is_added_out_of_order(job):
    assert any(rank["found"] for rank in job.read("sharded_planted-fsdp"))


@pytest.mark.parametrize("mode", ["all"])
@pytest.mark.parametrize("name", async_checks.CHECKS)
def test_asynchronous_scatters_end_in_time_without_a_race(job, name):
    assert len(job.read(f"sharded_async-call-{name}")) == 2 * job.gpus  # and its own assertions


@pytest.mark.parametrize("mode", ["all"])
def test_asynchronous_scatters_keep_the_bounds_of_memory(job):
    for rank in job.read("sharded_async_costs-call"):
        assert rank["device"] <= STAGING_BYTES and 0 < rank["pinned"] <= STAGING_BYTES


@pytest.mark.parametrize("mode", ["all"])
def test_the_simulator_finds_a_wait_that_omits_the_upload(job):
    assert any(rank["found"] for rank in job.read("sharded_unawaited-call"))


@each_mode
@pytest.mark.parametrize("name", GATHERS)
def test_gathers_return_early_without_a_race_and_keep_their_bits(job, name):
    assert len(job.read(f"sharded_gathers-fsdp-{name}")) == 2 * job.gpus  # and its own assertions


@each_mode
def test_nccl_adds_no_uninitialized_memory(job):
    for rank in job.read("sharded_padding-call"):
        assert set(rank["nans"]) == {0}


@each_mode
def test_a_checkpoint_is_saved_during_training(job):
    for rank in job.read("sharded_save-fsdp"):
        assert rank["training_error"] == rank["loading_error"] == 0 < rank["moved"]


@each_mode
def test_captured_calls_stay_with_nccl_and_the_summary_says_why(tmp_path, mode):
    job = run_job(tmp_path / "job", mode, 2, ["sharded_capture-call"], encrypts=False)
    size = 2 * job.gpus
    for rank in job.read("sharded_capture-call"):
        groups, operations, sizes = zip(*rank["launches"], strict=True)
        assert operations == ("allgather_base", "reduce_scatter_base") and rank["crossed"] == 0
        assert all(group.startswith(f"{size} ranks") for group in groups)
        assert set(sizes) == {4 * COUNT * size}
    reasons = re.findall(r"shards: (\w+) stays with Gloo or NCCL, because (.*)", job.log)
    names = ["all_gather", "reduce_scatter"] if mode == "all" else ["all_gather"]
    assert set(reasons) == {(name, "it is captured in a CUDA graph") for name in names}


@pytest.mark.long
@pytest.mark.parametrize("call", ["gather", "scatter"])
def test_a_killed_rank_is_named_and_no_call_returns_wrong_data(tmp_path, call):
    case = f"sharded_death-call-{call}"
    job = run_job(tmp_path / "job", "all", 2, [case])
    files = sorted(job.folder.glob(f"{case}.*.json"))
    assert len(files) == 3 and all(job.exit_codes), job.log[-8000:]
    for rank in (json.loads(file.read_text()) for file in files):
        assert rank["are_right"] in ([True] * 2, [True] * 3), rank
        assert re.search(r"\b(rank|worker) 3\b", rank["error"]) and call in rank["error"], rank

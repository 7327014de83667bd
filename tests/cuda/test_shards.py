"""All-gathers and reduce-scatters between two machines: their costs, order and forms."""

import numpy as np
import pytest

from tests.cuda import jobs, sizes
from tests.cuda.launch_order import count_orders
from tests.cuda.sizes import GRADIENT_BYTES, STAGING_BYTES
from tests.gpu.sharded_checks import CALLS, TOLERANCES

UNITS = ("layers", "whole")
FLAGS = {"all": "", "gather": "--collectives gather --no-encrypt"}  # NCCL scatters in the latter
CASES = [
    "shards.call_costs",
    *(f"shards.pass_costs-{units}" for units in UNITS),
    "shards.async_costs",
    *(f"shards.weights-{policy}" for policy in TOLERANCES),
    *(f"shards.form-{name}" for name in CALLS),
    "shards.padding",
    "shards.orders-3",
    "shards.save",
]


@pytest.fixture(scope="module", params=["all", pytest.param("gather", marks=pytest.mark.long)])
def mode(request):
    return request.param


@pytest.fixture(scope="module")
def job(tmp_path_factory, mode):
    options = {"flags": FLAGS[mode], "variables": sizes.VARIABLES}
    return jobs.run_job(tmp_path_factory.mktemp(mode), "gradsum", CASES, **options)


def count_copies(ranks, way):
    """Return how many copies of the large model have crossed the bus of each machine."""
    return np.reshape([rank[way] for rank in ranks], (2, -1)).sum(1) / GRADIENT_BYTES


def test_the_launchers_succeed(job):
    jobs.assert_success(job)


@pytest.mark.parametrize("policy", TOLERANCES)
def test_weights_equal_those_of_stock_fsdp(job, mode, policy):
    for rank in job.read(f"shards.weights-{policy}"):
        assert rank["has_equal_bits"] or mode == "all"
        assert rank["error"] <= TOLERANCES[policy]


@pytest.mark.parametrize("call", ["gather", "cached", "scatter"])
def test_a_call_crosses_the_bus_once_in_bounded_memory(job, mode, call):
    ranks = [rank[call] for rank in job.read("shards.call_costs")]
    is_carried = mode == "all" or call != "scatter"
    for way in "to_host", "to_device":
        for copies in count_copies(ranks, way):
            assert 0.5 <= copies <= 1.05 if is_carried else copies == 0
    for rank in ranks:
        assert rank["carried"] == (GRADIENT_BYTES // len(ranks) if is_carried else 0)
        assert rank["device"] <= STAGING_BYTES and 0 < rank["held"] <= STAGING_BYTES


@pytest.mark.parametrize("units", UNITS)
def test_a_pass_of_fsdp_keeps_these_bounds(job, mode, units):
    ranks = job.read(f"shards.pass_costs-{units}")
    calls = 3 if mode == "all" else 2
    for way in "to_host", "to_device":
        assert count_copies([rank["ours"] for rank in ranks], way).max() <= 1.05 * calls
    for rank in ranks:
        ours, stock = rank["ours"], rank["stock"]
        assert (ours["carried"], stock["carried"]) == (calls * GRADIENT_BYTES // len(ranks), 0)
        assert ours["device"] - stock["device"] <= STAGING_BYTES
        assert 0 < ours["held"] <= STAGING_BYTES


def test_asynchronous_scatters_keep_the_bounds_of_memory(job):
    for rank in job.read("shards.async_costs"):
        assert rank["device"] <= STAGING_BYTES and 0 < rank["held"] <= STAGING_BYTES


def test_nccl_has_one_order_under_random_delays(job):
    jobs.assert_one_order(job, "shards.orders-3")
    for rank in job.read("shards.orders-3"):
        assert all(rank["runs"]) and count_orders(rank["runs"]) == 1
        assert rank["carried"] > 0


@pytest.mark.parametrize("name", CALLS)
def test_each_form_of_a_call_is_carried_and_exact(job, name):
    jobs.assert_one_order(job, f"shards.form-{name}")  # and the case's own assertions


def test_nccl_adds_no_uninitialized_memory(job):
    for counts in job.read("shards.padding"):
        assert set(counts) == {0}


def test_a_checkpoint_is_saved_during_training(job):
    for rank in job.read("shards.save"):
        assert rank["training_error"] == rank["loading_error"] == 0 < rank["moved"]

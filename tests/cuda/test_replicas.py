"""DDP and HSDP on two machines: their costs, their overlap, NCCL's order and their weights."""

import re

import numpy as np
import pytest

from tests.cuda import jobs, sizes
from tests.cuda.launch_order import Launch, count_orders, find_conflicts
from tests.cuda.sizes import GRADIENT_BYTES, STAGING_BYTES
from tests.device.budgets import BUDGETS

WRAPPERS = ("ddp", "fsdp")
PRACTICES = ["float32", "bfloat16", "accumulation", "no_sync", "unused", "scaler"]
WEIGHTS = [f"replicas.weights-{wrapper}-{name}" for wrapper in WRAPPERS for name in PRACTICES]
ATTACHED = [case for case in WEIGHTS if case.endswith(("bfloat16", "unused"))]
LARGE = [f"replicas.large-{wrapper}" for wrapper in WRAPPERS]  # first, as in a new process
ORDERS = [f"replicas.orders-{wrapper}-3" for wrapper in WRAPPERS]
PLANTED = "replicas.orders-ddp-3-planted"
CAPTURED = "replicas.captured_pass"  # last, since a refused capture spoils its stream
ATTACH = {"variables": sizes.VARIABLES | {"TEST_ATTACH": "1"}}

each_wrapper = pytest.mark.parametrize("wrapper", WRAPPERS)


@pytest.fixture(scope="module")
def stock(tmp_path_factory):
    cases = [*(f"{case}-punctual" for case in LARGE), *WEIGHTS]
    return jobs.run_job(tmp_path_factory.mktemp("torchrun"), "torchrun", cases)


@pytest.fixture(scope="module")
def backend(tmp_path_factory):
    cases = [*LARGE, *WEIGHTS, *ORDERS, PLANTED, "replicas.extremes", CAPTURED]
    return jobs.run_job(tmp_path_factory.mktemp("run"), "gradsum", cases, variables=sizes.VARIABLES)


@pytest.fixture(scope="module")
def attached(tmp_path_factory):
    """torch's own NCCL has the process groups, and gradsum only the gradients."""
    cases = [*LARGE, *ATTACHED, *ORDERS, "replicas.extremes", CAPTURED]
    folder = tmp_path_factory.mktemp("attach")
    return jobs.run_job(folder, "launch", cases, flags="--no-encrypt", **ATTACH)


@pytest.fixture(params=["backend", "attached"])
def job(request):
    return request.getfixturevalue(request.param)


def test_the_launchers_succeed(job):
    jobs.assert_success(job)


@each_wrapper
def test_one_copy_crosses_the_bus_of_a_machine(job, wrapper):
    ranks = job.read(f"replicas.large-{wrapper}")
    for way in "to_host", "to_device":
        copied = np.array([[step[way] for step in rank["steps"]] for rank in ranks])
        copies = copied.reshape(2, job.gpus, -1).sum(1) / GRADIENT_BYTES
        assert 1 <= copies.min() <= copies.max() <= 1.05, (way, copies)


@each_wrapper
def test_pinned_and_shared_memory_stay_within_the_bound(job, wrapper):
    for rank in job.read(f"replicas.large-{wrapper}"):
        assert all(0 < step["held"] <= STAGING_BYTES for step in rank["steps"]), rank


@each_wrapper
def test_device_memory_stays_near_that_of_torchrun(stock, job, wrapper):
    case = f"replicas.large-{wrapper}"
    for rank, other in zip(job.read(case), stock.read(f"{case}-punctual"), strict=True):
        for found, wanted in zip(rank["steps"], other["steps"], strict=True):
            assert (found["device"] - wanted["device"]) / GRADIENT_BYTES <= 0.15


@each_wrapper
def test_a_backward_pass_is_launched_while_the_other_machine_is_late(job, wrapper):
    for rank in job.read(f"replicas.large-{wrapper}"):
        assert rank["is_released"]
        assert rank["device_waits"] <= BUDGETS["data_parallel"].limit
        assert rank["sum_waits"] <= (1 if wrapper == "ddp" else 0)  # DDP counts a machine's ranks


def check_orders(job, case):
    """Return the most orders of any rank. Ranks must agree in each run, and in the warm-up."""
    jobs.assert_one_order(job, case)
    ranks = job.read(case)
    assert all(log for rank in ranks for log in rank["runs"])
    return max(count_orders(rank["runs"]) for rank in ranks)


def check_replicas(job, case, kind="weights"):
    """Require equal bits on all ranks of DDP, and on the ranks of HSDP that have one shard."""
    ranks = job.read(case)
    period = job.gpus if "fsdp" in case else 1
    for index, rank in enumerate(ranks):
        assert rank[kind] == ranks[index % period][kind], f"the {kind} of rank {index}"


@pytest.mark.parametrize("case", ORDERS)
def test_nccl_has_one_order_under_random_delays(job, case):
    assert check_orders(job, case) == 1
    check_replicas(job, case)


def test_a_planted_second_order_is_found(backend):
    assert check_orders(backend, PLANTED) == 2


def test_ranks_that_swap_two_groups_are_found():
    first, second, own = (Launch(group, 2, "all_reduce", 4, True, "main") for group in range(3))
    logs = [[first, second], [first, own, second], [second, first], [second]]
    assert find_conflicts(logs) == [(0, 2), (1, 2)]


def check_weights(stock, job, case):
    """Compare whole tensors, within a tolerance of the largest element of each."""
    tolerance = 0.04 if case.endswith(("bfloat16", "views", "scaler", "mixed", "cast")) else 1e-5
    jobs.assert_one_order(job, case)
    ranks, others = job.read(case), stock.read(case)
    assert [rank["scale"] for rank in ranks] == [rank["scale"] for rank in others]
    assert ranks[0]["scale"] == (512 if case.endswith("scaler") else 1)  # one rank has overflowed
    for kind in "weights", "gradients":
        check_replicas(job, case, kind)
        found, wanted = (
            map(np.concatenate, zip(*(rank[kind] for rank in each), strict=True))
            for each in (ranks, others)
        )
        for index, (one, other) in enumerate(zip(found, wanted, strict=True)):
            assert np.abs(one - other).max() <= tolerance * np.abs(other).max(), (kind, index)


@pytest.mark.parametrize("case", WEIGHTS)
def test_the_backend_has_the_weights_of_torchrun(stock, backend, case):
    check_weights(stock, backend, case)


@pytest.mark.parametrize("case", ATTACHED)
def test_attach_has_the_weights_of_torchrun(stock, attached, case):
    check_weights(stock, attached, case)


def test_a_mean_in_float16_does_not_overflow(job):
    assert job.read("replicas.extremes") == [[53248.0]] * job.size


def check_refused_capture(job):
    for record in job.read_records(CAPTURED):
        assert "captured in a CUDA graph" in record["error"]
        assert "--no-encrypt" in record["error"]


def check_captured_pass(job):
    check_replicas(job, CAPTURED, "gradients")
    for rank in job.read(CAPTURED):
        assert {Launch(*each).operation for each in rank["launches"]} == {"all_reduce"}
        assert rank["copied"] == 0
        found, wanted = np.concatenate(rank["gradients"]), np.concatenate(rank["expected"])
        assert found == pytest.approx(wanted, abs=1e-6)
    (warning,) = [line for line in job.log.splitlines() if "do not use the servers" in line]
    assert "CUDA graph" in warning


def test_a_capture_in_an_encrypted_group_is_refused_by_name(backend):
    check_refused_capture(backend)


def test_a_captured_pass_of_attach_goes_to_nccl_with_one_warning(attached):
    check_captured_pass(attached)


MEANS = [f"replicas.means-{name}" for name in ("float32", "unused", "views", "static")]


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    """Three GPUs on each machine, so that DDP divides last, and no encryption."""
    cases = [*MEANS, "replicas.captured_sum", CAPTURED, "shards.captured_calls"]
    flags = "--no-encrypt --collectives all"
    return jobs.run_job(tmp_path_factory.mktemp("plain"), "gradsum", cases, gpus=3, flags=flags)


@pytest.mark.parametrize("case", MEANS)
def test_gpus_sum_first_and_the_mean_is_rounded_once(plain, case):
    for rank in plain.read(case):
        assert rank["found"] == rank["wanted"]
        assert rank["scatters"] == 1
        assert rank["waits"] <= BUDGETS["data_parallel"].limit
    assert "sums block" not in plain.log and "take the relay" not in plain.log
    jobs.assert_success(plain)


def list_calls(rank):
    launches = [Launch(*each) for each in rank["launches"]]
    return [(each.operation, each.ranks, each.nbytes) for each in launches]


def test_a_captured_all_reduce_goes_to_nccl(plain):
    for rank in plain.read("replicas.captured_sum"):
        assert (rank["sums"], rank["copied"]) == ([21], 0)
        assert list_calls(rank) == [("all_reduce", 6, 4000)]


def test_a_captured_pass_goes_to_nccl_with_one_warning(plain):
    check_captured_pass(plain)


def test_captured_shards_stay_with_nccl_and_the_summary_says_why(plain):
    for rank in plain.read("shards.captured_calls"):
        assert list_calls(rank) == [("all_gather", 6, 40_028), ("reduce_scatter", 6, 40_028)]
        assert rank["copied"] == 0
    reasons = re.findall(r"shards: (\w+) stays with Gloo or NCCL, because (.*)", plain.log)
    names = "all_gather", "reduce_scatter"
    assert set(reasons) == {(name, "it is captured in a CUDA graph") for name in names}


@pytest.mark.long
@pytest.mark.parametrize(
    ("launcher", "options"),
    [
        pytest.param("gradsum", {"flags": "--local group"}, id="group"),
        pytest.param("gradsum", {"gpus": 8}, id="eight"),
        pytest.param("launch", ATTACH, id="encrypted-attach"),
    ],
)
def test_other_jobs_keep_the_weights_and_the_order(tmp_path, launcher, options):
    rare = ["ddp-views", "ddp-static", "ddp-compiled", "fsdp-mixed", "fsdp-cast", "fsdp-offload"]
    weights = [*ATTACHED, *(f"replicas.weights-{name}" for name in rare)]
    seeds = 3 if "gpus" in options else 200
    orders = [f"replicas.orders-{wrapper}-{seeds}" for wrapper in WRAPPERS]
    stock = jobs.run_job(tmp_path / "stock", "torchrun", weights, gpus=options.get("gpus", 2))
    job = jobs.run_job(tmp_path / "ours", launcher, [*weights, *orders, CAPTURED], **options)
    for case in weights:
        check_weights(stock, job, case)
    for case in orders:
        assert check_orders(job, case) == 1
    check_refused_capture(job)

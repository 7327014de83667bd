"""Two machines of simulated GPUs under real launchers: costs, overlap, order and weights.

Each launcher has one job for all of its cases, which the tests share. M is GRADIENT_BYTES.
"""

import numpy as np
import pytest

from tests.device.budgets import BUDGETS
from tests.device.cluster import GRADIENT_BYTES, STAGING_BYTES, run_job, share_job
from tests.device.cluster.launch_order import count_orders, find_conflicts

FRONT_ENDS = [
    *(
        (launcher, wrapper)
        for launcher in ("run", "attach", "nodes")
        for wrapper in ("ddp", "fsdp")
    ),
    ("group", "ddp"),
]
COMMON = ["float32", "bfloat16", "accumulation", "no_sync", "unused", "scaler"]
PRACTICES = {"ddp": [*COMMON, "views", "static"], "fsdp": [*COMMON, "mixed", "cast", "offload"]}
HALVES = ("bfloat16", "views", "scaler", "mixed", "cast")
SEEDS = 3


def is_long(launcher=None, **_):
    return launcher in ("nodes", "group")


def list_practices(launcher, wrapper, gpus):
    """Return the ways to train. The job of 8 GPUs has all, and CI only those that fit its time."""
    if gpus == 8:
        return PRACTICES[wrapper]
    return COMMON if launcher == "run" else ["bfloat16", "unused"]


def list_cases(launcher, gpus):
    """Return the cases of a launcher's job. That of ``attach`` also runs the stock references."""
    wrappers = [wrapper for each, wrapper in FRONT_ENDS if each == launcher]
    cases = [f"large-{wrapper}" for wrapper in wrappers]  # first, as in a new process
    for wrapper in wrappers:
        cases += [f"weights-{wrapper}-{name}" for name in list_practices(launcher, wrapper, gpus)]
        cases.append(f"orders-{wrapper}-{SEEDS}")
    if launcher == "attach":
        compared = (it for it in list_cases("run", gpus) if it.startswith(("large", "weights")))
        cases += [f"stock-{name}" for name in compared]
    if launcher == "run":
        cases += [f"orders-ddp-{SEEDS}-planted"]
    return [*cases, "extremes-ddp", "captured-ddp"]


@pytest.fixture(scope="module", params=[2, pytest.param(8, marks=pytest.mark.long)])
def get_job(request, tmp_path_factory):
    """Return a function that runs a launcher's job once, also among several pytest workers."""
    gpus = request.param

    def get(launcher):
        return share_job(request, tmp_path_factory, launcher, gpus, list_cases(launcher, gpus))

    return get


pytestmark = [
    pytest.mark.timeout(4200),  # a test may start two jobs, which have their own limits
    pytest.mark.xdist_group("clusters"),
]
each_launcher = pytest.mark.parametrize("launcher", list(dict(FRONT_ENDS)))
each_front_end = pytest.mark.parametrize(("launcher", "wrapper"), FRONT_ENDS)


@each_launcher
def test_the_launchers_succeed(get_job, launcher):
    job = get_job(launcher)
    assert job.exit_codes == [0, 0], job.log[-8000:]


@each_front_end
def test_one_copy_crosses_the_bus_of_a_machine(get_job, launcher, wrapper):
    job = get_job(launcher)
    ranks = job.read(f"large-{wrapper}")
    for way in "to_host", "to_device":
        copied = np.array([[step[way] for step in rank["steps"]] for rank in ranks])
        copies = copied.reshape(2, job.gpus, -1).sum(1) / GRADIENT_BYTES
        assert 1 <= copies.min() <= copies.max() <= 1.05, (way, copies)


@each_front_end
def test_pinned_and_shared_memory_stay_within_the_bound(get_job, launcher, wrapper):
    for rank in get_job(launcher).read(f"large-{wrapper}"):
        assert 0 < rank["pinned"] + rank["shared"] <= STAGING_BYTES, rank


@each_front_end
def test_device_memory_stays_near_that_of_stock_torch(get_job, launcher, wrapper):
    ranks = get_job(launcher).read(f"large-{wrapper}")
    for rank, stock in zip(ranks, get_job("attach").read(f"stock-large-{wrapper}"), strict=True):
        for step, other in zip(rank["steps"], stock["steps"], strict=True):
            assert (step["device"] - other["device"]) / GRADIENT_BYTES <= 0.15


@each_front_end
def test_a_backward_pass_is_launched_while_the_other_machine_is_late(get_job, launcher, wrapper):
    job = get_job(launcher)
    ranks = job.read(f"large-{wrapper}")
    assert all(rank["is_released"] for rank in ranks[job.gpus :]), ranks[0]["waits"]
    for rank in ranks:
        assert sum(rank["syncs"].values()) <= BUDGETS["data_parallel"].limit, rank["syncs"]
        sums = sum(count for site, count in rank["waits"].items() if "Handle.wait" in site)
        assert sums <= (wrapper == "ddp"), rank["waits"]  # DDP counts the ranks of its machine


def check_orders(ranks):
    """Return the most orders of any rank. Ranks must agree in each run, and in the warm-up."""
    for logs in zip(*(rank["warm_up"] + rank["runs"] for rank in ranks), strict=True):
        assert all(logs) and not find_conflicts(logs)
    return max(count_orders(rank["runs"]) for rank in ranks)


def check_replicas(ranks, wrapper, kind="weights"):
    """Require equal bits on all ranks of DDP, and on the ranks of FSDP2 that have one shard."""
    period = 1 if wrapper == "ddp" else len(ranks) // 2
    for index, rank in enumerate(ranks):
        assert rank[kind] == ranks[index % period][kind], f"the {kind} of rank {index}"


@each_front_end
def test_nccl_has_one_order_under_random_delays(get_job, launcher, wrapper):
    ranks = get_job(launcher).read(f"orders-{wrapper}-{SEEDS}")
    assert check_orders(ranks) == 1
    check_replicas(ranks, wrapper)


@pytest.mark.long
@each_launcher
def test_nccl_has_one_order_for_200_seeds(tmp_path, launcher):
    cases = {f"orders-{wrapper}-200": wrapper for each, wrapper in FRONT_ENDS if each == launcher}
    job = run_job(tmp_path / "job", launcher, 2, cases, 1500.0)
    for case, wrapper in cases.items():
        assert check_orders(job.read(case)) == 1
        check_replicas(job.read(case), wrapper)


def test_a_planted_second_order_is_found(get_job):
    assert check_orders(get_job("run").read(f"orders-ddp-{SEEDS}-planted")) == 2


def test_ranks_that_swap_two_groups_are_found():
    first, second, own = ("a", "allreduce", 4), ("b", "allreduce", 4), ("c", "broadcast", 8)
    logs = [[first, second], [first, own, second], [second, first], [second]]
    assert find_conflicts(logs) == [(0, 2), (1, 2)]


def check_weights(ranks, stock, wrapper, tolerance):
    """Compare whole tensors, within ``tolerance`` of the largest element of each."""
    assert [rank["scale"] for rank in ranks] == [rank["scale"] for rank in stock]
    for kind in "weights", "gradients":
        check_replicas(ranks, wrapper, kind)
        found, wanted = (
            map(np.concatenate, zip(*(rank[kind] for rank in each), strict=True))
            for each in (ranks, stock)
        )
        for index, (one, other) in enumerate(zip(found, wanted, strict=True)):
            assert np.abs(one - other).max() <= tolerance * np.abs(other).max(), (kind, index)


@pytest.mark.parametrize(
    ("get_job", "launcher", "wrapper", "practice"),
    [
        pytest.param(gpus, *each, practice, marks=[pytest.mark.long] * (gpus == 8))
        for gpus in (2, 8)
        for each in FRONT_ENDS
        for practice in list_practices(*each, gpus)
    ],
    indirect=["get_job"],
)
def test_weights_equal_those_of_stock_torch(get_job, launcher, wrapper, practice):
    case = f"weights-{wrapper}-{practice}"
    ranks, stock = get_job(launcher).read(case), get_job("attach").read(f"stock-{case}")
    check_weights(ranks, stock, wrapper, 0.04 if practice in HALVES else 1e-5)
    assert ranks[0]["scale"] == (512 if practice == "scaler" else 1)  # one rank has overflowed


@pytest.mark.long
def test_attach_keeps_its_weights_in_an_encrypted_group_and_refuses_a_capture(tmp_path):
    cases = ["weights-ddp-unused", "weights-fsdp-bfloat16"]
    plain = run_job(tmp_path / "plain", "attach", 2, cases)
    job = run_job(tmp_path / "encrypted", "encrypted-attach", 2, [*cases, "captured-ddp"])
    for case in cases:
        assert [it["weights"] for it in job.read(case)] == [
            it["weights"] for it in plain.read(case)
        ]
    for rank in job.read("captured-ddp"):
        assert "captured in a CUDA graph" in rank["error"] and "--no-encrypt" in rank["error"]
    assert "run on NCCL" not in job.log


@pytest.mark.long
def test_compiled_weights_equal_those_of_stock_torch(tmp_path):
    case = "weights-ddp-compiled"
    attached = run_job(tmp_path / "attach", "attach", 2, [f"stock-{case}", case])
    for job in attached, run_job(tmp_path / "run", "run", 2, [case]):
        check_weights(job.read(case), attached.read(f"stock-{case}"), "ddp", 1e-5)


@each_launcher
def test_a_mean_in_float16_does_not_overflow(get_job, launcher):
    ranks = get_job(launcher).read("extremes-ddp")
    assert {value for rank in ranks for value in rank["gradients"]} == {53248.0}


@pytest.fixture(scope="module", params=["run", pytest.param("group", marks=pytest.mark.long)])
def plain_job(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain") / "job"
    return run_job(folder, request.param, 2, ["captured-call", "captured-ddp"], encrypts=False)


@pytest.mark.parametrize("launcher", ["run", "group"])
def test_a_capture_in_an_encrypted_group_is_refused_by_name(get_job, launcher):
    for rank in get_job(launcher).read("captured-ddp"):
        assert "captured in a CUDA graph" in rank["error"] and "--no-encrypt" in rank["error"]


def test_a_captured_all_reduce_goes_to_nccl(plain_job):
    job = plain_job
    size = 2 * job.gpus
    for rank in job.read("captured-call"):
        assert rank["sums"] == [size * (size + 1) / 2] and rank["crossed"] == 0
        ((group, operation, nbytes),) = rank["launches"]
        assert group.startswith(f"{size} ranks") and (operation, nbytes) == ("allreduce", 4000)


def test_a_captured_backward_pass_goes_to_nccl_with_one_warning(plain_job):
    check_captured_pass(plain_job)


def test_a_captured_backward_pass_of_attach_does_so_too(get_job):
    check_captured_pass(get_job("attach"))


def check_captured_pass(job):
    ranks = job.read("captured-ddp")
    assert not [rank["error"] for rank in ranks if "error" in rank]
    check_replicas(ranks, "ddp", "gradients")
    for rank in ranks:
        assert {each[1] for each in rank["launches"]} == {"allreduce"} and rank["crossed"] == 0
        found, wanted = np.concatenate(rank["gradients"]), np.concatenate(rank["expected"])
        assert found == pytest.approx(wanted, abs=1e-6)
    warnings = [line for line in job.log.splitlines() if "CUDA graph" in line]
    assert len(warnings) == 1 and "do not use the servers" in warnings[0]


@pytest.mark.long
def test_a_capture_on_nodes_is_refused_by_name(get_job):
    for rank in get_job("nodes").read("captured-ddp"):
        assert "capture of a CUDA graph" in rank["error"]

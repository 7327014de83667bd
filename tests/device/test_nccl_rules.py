"""Two machines of simulated GPUs keep the rules of the real NCCL; see cluster/rules.py."""

import re

import pytest

from tests.device.cluster import LAYERS, run_job

pytestmark = pytest.mark.timeout(1200)

EARLY, LATE = [False, True, True, True], [False] * 4


def list_values(job, case, key):
    return [rank[key] for rank in job.read(case)]


def check_aligned(job, case):
    assert all(rank["scatters"] and not rank["unaligned"] for rank in job.read(case))


@pytest.mark.parametrize(
    ("launcher", "gpus"), [("run", 2), pytest.param("attach", 3, marks=pytest.mark.long)]
)
def test_ddp_keeps_its_overlap_and_order(tmp_path, launcher, gpus):
    cases = ["idle_groups-ddp", "used_group-ddp-0", "used_group-ddp-0-send", "used_group-ddp-2"]
    cases += ["late_group-ddp", "odd_sizes-ddp", "blocking_wait-ddp"]
    if launcher == "run":
        cases += ["other_thread-ddp", "two_orders-call", "late_gpu-ddp", "connections-call"]
    job, size = run_job(tmp_path / "job", launcher, gpus, cases), 2 * gpus
    assert list_values(job, "idle_groups-ddp", "early") == [EARLY] * size
    for case in "used_group-ddp-0", "used_group-ddp-0-send":
        assert list_values(job, case, "early") == [LATE] * gpus + [EARLY] * gpus
    changed = [False, True, False, False]
    assert list_values(job, "used_group-ddp-2", "early") == [changed] * gpus + [EARLY] * gpus
    assert list_values(job, "late_group-ddp", "early") == [[False, True, True, False]] * size
    check_aligned(job, "odd_sizes-ddp")
    assert list_values(job, "blocking_wait-ddp", "waits") == [[]] * size
    if launcher == "run":
        assert "saver" not in str(list_values(job, "other_thread-ddp", "threads"))
        assert list_values(job, "two_orders-call", "sums") == [[10, 600]] * size
        assert list_values(job, "late_gpu-ddp", "summed") == [LAYERS - 1] * size
        groups = ["unused", "barrier", "all_reduce", "barrier of Gloo", "machine"]
        assert list_values(job, "connections-call", "connected") == [groups] * size
    assert job.exit_codes == [0, 0], job.log[-8000:]


def test_first_calls_connect_nccl_and_a_lone_exit_ends_the_job(tmp_path):
    case = "connections-call-unbound"
    cases = [case, "first_call_on_a_thread-call", "lone_exit-ddp"]
    job = run_job(tmp_path / "job", "run", 2, cases, 300.0)
    assert list_values(job, cases[1], "total") == [[20.0] * 3] * 4
    assert list_values(job, case, "connected") == [["barrier", "all_reduce"]] * 4
    assert all(job.exit_codes) and re.search(r"exitcode\s*: 3", job.log), job.log[-8000:]


@pytest.mark.long
@pytest.mark.parametrize(("launcher", "wrapper"), [("group", "optimizer"), ("nodes", "ddp")])
def test_other_front_ends_align_their_shards(tmp_path, launcher, wrapper):
    case = f"odd_sizes-{wrapper}"
    check_aligned(run_job(tmp_path / "job", launcher, 2, [case]), case)

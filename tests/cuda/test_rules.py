"""Two machines keep the rules of NCCL, also in less common programs.

These jobs use torch's older backend for NCCL, and the other files its default one.
"""

import re

import pytest

from tests.cuda import jobs, sizes

LEGACY = sizes.VARIABLES | {"TORCH_DIST_USE_NCCL2": "0"}
EARLY = [False, True, True, True]
LATE = [False] * 4
EARLY_STEPS = {  # on the first machine and on the second
    "rules.idle_groups": (EARLY, EARLY),
    "rules.used_group-0": (LATE, EARLY),
    "rules.used_group-0-send": (LATE, EARLY),
    "rules.used_group-2": ([False, True, False, False], EARLY),
    "rules.late_group": ([False, True, True, False],) * 2,
}
RULES = ["odd_sizes-ddp", "other_thread", "two_orders", "late_gpu"]
WRAPPED = """static_graph nested_passes two_models skipped_buckets fewer_elements_than_gpus
    complex_parameters the_mean_of_the_largest_halves the_join_of_torch
    a_head_that_some_ranks_use_beside_a_collective""".split()
UNUSUAL = [
    *(f"unusual.with_wrapper-{name}-{way}" for name in WRAPPED for way in ("backend", "attach")),
    "unusual.a_parameter_that_torch_fails_to_ignore",
    "unusual.a_barrier_after_a_failed_pass",
    "unusual.a_few_trained_parameters",
    "unusual.models_that_come_and_go",
    "unusual.a_communication_hook",
    "unusual.with_wrapper-the_join_of_gradsum-backend",
]


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    cases = [*EARLY_STEPS, *(f"rules.{name}" for name in RULES), *UNUSUAL]
    return jobs.run_job(tmp_path_factory.mktemp("rules"), "gradsum", cases, variables=LEGACY)


def check_early_steps(job, case):
    first, second = EARLY_STEPS[case]
    assert job.read(case) == [first] * job.gpus + [second] * job.gpus
    jobs.assert_one_order(job, case)


def check_aligned(job, case):
    for calls in job.read(case):
        assert calls and all(calls)


@pytest.mark.parametrize("case", EARLY_STEPS)
def test_ddp_overlaps_unless_another_collective_may_cross_its_buckets(job, case):
    check_early_steps(job, case)


def test_shards_are_aligned(job):
    check_aligned(job, "rules.odd_sizes-ddp")


def test_the_barrier_of_another_thread_launches_no_sum(job):
    assert "saver" not in str(job.read("rules.other_thread"))


def test_gloo_and_nccl_have_separate_orders(job):
    assert job.read("rules.two_orders") == [[10, 600]] * 4


def test_buckets_are_summed_while_the_gpu_computes_the_last(job):
    assert job.read("rules.late_gpu") == [sizes.LAYERS - 1] * 4


@pytest.mark.parametrize("case", UNUSUAL)
def test_gradients_equal_those_of_one_process(job, case):
    jobs.assert_one_order(job, case)  # and the case's own assertions


def test_the_job_ends_cleanly(job):
    jobs.assert_success(job)


@pytest.fixture(scope="module")
def blocking(tmp_path_factory):
    """A job in which every wait for NCCL blocks the host."""
    options = {"device_id": False, "variables": LEGACY | {"TORCH_NCCL_BLOCKING_WAIT": "1"}}
    cases = ["rules.backward_waits", "rules.lone_exit"]
    return jobs.run_job(tmp_path_factory.mktemp("blocking"), "gradsum", cases, **options)


def test_blocking_waits_do_not_reach_the_sums(blocking):
    assert blocking.read("rules.backward_waits") == [0] * 4


def test_a_lone_exit_ends_the_job(blocking):
    assert all(blocking.exit_codes) and re.search(r"exitcode\s*: 3", blocking.log), blocking.tail


@pytest.mark.long
def test_attach_keeps_these_rules_with_three_gpus(tmp_path):
    options = {"gpus": 3, "flags": "--no-encrypt", "variables": LEGACY | {"TEST_ATTACH": "1"}}
    join = "unusual.with_wrapper-the_join_of_gradsum-attach"
    job = jobs.run_job(tmp_path, "launch", [*EARLY_STEPS, "rules.odd_sizes-ddp", join], **options)
    for case in EARLY_STEPS:
        check_early_steps(job, case)
    check_aligned(job, "rules.odd_sizes-ddp")
    jobs.assert_one_order(job, join)


@pytest.mark.long
def test_the_optimizer_aligns_its_shards_with_local_group(tmp_path):
    case = "rules.odd_sizes-optimizer"
    check_aligned(jobs.run_job(tmp_path, "gradsum", [case], flags="--local group"), case)

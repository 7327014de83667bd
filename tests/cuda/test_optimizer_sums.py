"""Without a flag, the GPUs of a machine sum DistributedOptimizer's gradients where that is safe."""

import re

import pytest

from tests.cuda import jobs

ONE = [1, 1, 1, 1]
TWO = [2, 2, 2, 2]
EARLY = [0, 4, 4, 4]
NEVER = [0, 0, 0, 0]

# For each case and step: the copies that cross the bus of rank 0's machine, and its early buckets.
# None stands for figures that depend on timing.
CASES = {
    "plain": (ONE, EARLY),
    "bfloat16": (ONE, EARLY),
    "unused_layer": ([0.8, 0.8, 0.8, 1], [0, 3, 3, 3]),
    "different_layers": (ONE, [0, 4, 1, 4]),
    "missing_batch": (ONE, None),
    "discarded_pass": ([1, 2, 2, 2], None),
    "early_discard": (None, None),
    "unexpected_pass": ([1, 1, 2, 1], [0, 4, 4, 0]),
    "two_optimizers": (None, None),
    "joined": ([2, 2, 1, 1, 1, 2, 2, 1, 1, 1], None),
    "cross_barrier": (None, NEVER),
    "full_at_first": (TWO, NEVER),
    "full_of_activations": (TWO, NEVER),
    "process_group": (ONE, EARLY),
    "call_beside_the_step": ([1, 1, 2], [0, 4, 0]),
    "transfers": ([1, 1, 2, 2], [0, 4, 0, 0]),
}


def run(folder, names, launcher="gradsum", **options):
    cases = [f"optimizer_sums.{name}" for name in names]
    return jobs.run_job(folder, launcher, cases, backend=None, **options)


def read(job, name):
    """Return the results of a case, which has the weights of a single process."""
    ranks = job.read(f"optimizer_sums.{name}")
    assert all(rank["error"] < (0.01 if name == "bfloat16" else 1e-6) for rank in ranks), ranks
    jobs.assert_own_contexts(job, f"optimizer_sums.{name}")
    return ranks


def list_reasons(job):
    return re.findall("without a sum on the GPUs, because (.*?);", job.log)


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    return run(tmp_path_factory.mktemp("optimizer"), CASES)


@pytest.mark.parametrize("name", CASES)
def test_a_script_has_the_weights_of_one_process(job, name):
    first = read(job, name)[0]
    copies, early = CASES[name]
    assert copies is None or first["copies"] == copies
    assert early is None or first["early"] == early


def test_only_the_machine_whose_ranks_differ_waits_for_the_step(job):
    assert read(job, "different_layers")[2]["early"] == EARLY


def test_cross_barrier_crosses_through_the_relay(job):
    assert all(all(rank["pending"]) for rank in read(job, "cross_barrier"))


def test_each_use_of_the_relay_is_explained_once(job):
    words = ["join()", "cross_barrier", "rank 3 differs", "lack the memory", "different orders"]
    for word, reason in zip(words, list_reasons(job), strict=True):
        assert word in reason
    assert job.log.count("sum with NCCL first") == 1
    jobs.assert_success(job)
    jobs.assert_finalized(job)


@pytest.mark.long
def test_the_weights_are_those_of_ddp_with_nccl(tmp_path):
    stock, ours = jobs.run_both(tmp_path, ["optimizer_sums.weights"])
    jobs.assert_same_values(stock, ours, "optimizer_sums.weights")
    assert "sum with NCCL first" in ours.log and not list_reasons(ours)


@pytest.mark.long
def test_with_nonblocking_cross_barrier_crosses_on_the_gpus(tmp_path):
    early = {
        "cross_barrier": EARLY,
        "cross_barrier_with_join": None,
        "cross_barrier_with_a_later_group": [0, 4, 4, 0],
    }
    job = run(tmp_path, early, flags="--nonblocking")
    for name, expected in early.items():
        for rank in read(job, name):
            assert all(rank["pending"])
            assert expected is None or rank["early"] == expected
    jobs.assert_success(job)


@pytest.mark.long
def test_the_groups_of_plain_nccl_are_counted_too(tmp_path):
    names = ["process_group", "transfers"]
    job = run(tmp_path, names, "launch")
    for name in names:
        assert read(job, name)[0]["copies"] == CASES[name][0]


@pytest.mark.long
def test_one_machine_sends_no_gradient_to_its_host(tmp_path):
    job = run(tmp_path, ["plain", "joined"], machines=1, gpus=4)
    assert read(job, "plain")[0]["copies"] == [0, 0, 0, 0]
    assert read(job, "joined")[0]["copies"][-1] == 0
    jobs.assert_success(job)


@pytest.mark.long
def test_unequal_machines_keep_the_relay(tmp_path):
    job = run(tmp_path, ["plain"], gpus=3, missing_gpus=1)
    assert read(job, "plain")[0]["early"] == NEVER
    (reason,) = list_reasons(job)
    assert "different numbers of GPUs" in reason

"""NCCL's order on a slow link, its stalls, and the other backends that gradsum replaces."""

import pytest

from tests.cuda import jobs

ORDER, STALLS, VARIANTS = map(jobs.list_cases, ("order", "stalls", "variants"))
SLOW = {"gpus": 1, "mbit": 40, "device_id": False}
FIRST = "calls.reductions"  # a group's first call blocks, and would hide a wrong order


def run_slowly(folder, cases, **options):
    variables = {"GRADSUM_STALL_WARNING": "2"}
    return jobs.run_job(folder, "gradsum", [FIRST, *cases], variables=variables, **SLOW, **options)


@pytest.fixture(scope="module")
def stock(tmp_path_factory):
    return jobs.run_job(tmp_path_factory.mktemp("torchrun"), "torchrun", [FIRST, *ORDER], **SLOW)


@pytest.fixture(scope="module")
def ours(tmp_path_factory):
    return run_slowly(tmp_path_factory.mktemp("slow"), ORDER + STALLS)


@pytest.mark.parametrize("case", ORDER)
def test_the_order_holds_on_a_slow_link(stock, ours, case):
    jobs.assert_same_values(stock, ours, case)


def test_a_deadlock_names_its_remedy_and_raises_once(ours):
    assert ours.read("stalls.synchronize_twice")[0] == ["StallTimeout", "returned"]
    warnings = [line for line in ours.logs[0].splitlines() if "make the collective before" in line]
    assert any("an earlier all_reduce of 4 x float32" in line for line in warnings), ours.tail


def test_the_usual_hooks_keep_their_overlap(ours):
    first, second = ours.read("stalls.hooks_of_torch_do_not_wait")
    assert first == second == pytest.approx([first[0]] * 3, rel=0.05)


def test_a_stalled_future_names_the_earlier_sum(ours):
    assert ours.read("stalls.future_behind_a_late_sum") == [3.0, 3.0]
    assert "an earlier all_reduce of 7 x float32, to keep NCCL's order" in ours.logs[0]


def test_synchronize_does_not_raise_the_error_of_a_wait_again(ours):
    assert ours.read("stalls.synchronize_after_a_failed_wait")[0] == ["StallTimeout", "returned"]


def test_a_rank_that_is_late_for_a_broadcast_is_named(ours):
    assert ours.read("stalls.late_for_a_broadcast") == [2.0, 2.0]
    assert "broadcast from group rank 1: waiting for rank 1 for" in ours.logs[0]


@pytest.mark.long
def test_nccl_keeps_the_order_too_and_a_rank_that_is_late_for_it_is_named(tmp_path, stock):
    job = run_slowly(tmp_path, [*ORDER, "stalls.late_for_a_broadcast"], flags="--no-encrypt")
    for case in ORDER:
        jobs.assert_same_values(stock, job, case)
    assert job.read("stalls.late_for_a_broadcast") == [2.0, 2.0]
    (warning,) = [line for line in job.log.splitlines() if "broadcast of 5 x float32" in line]
    assert "waiting for rank 1;" in warning


def test_a_send_of_an_open_sum_sends_its_result(ours):
    assert ours.read("stalls.send_of_an_open_sum")[1] == 3.0


def test_a_failure_that_the_script_has_not_seen_is_raised_once(ours):
    assert ours.read("stalls.synchronize_after_an_unseen_failure")[0] == [
        "MismatchError",
        "returned",
    ]
    assert ours.read("stalls.destroy_after_an_unseen_failure")[0] == "MismatchError"


def test_the_barrier_of_another_thread_does_not_wait_for_sums(ours):
    assert ours.read("stalls.barrier_of_another_thread") == [3.0, 3.0]
    jobs.assert_success(ours)


@pytest.mark.long
def test_without_the_order_nothing_waits(tmp_path, stock):
    case = "order.synchronize_imported_by_name"
    job = run_slowly(tmp_path, [case, "stalls.synchronize_twice"], backend="gradsum")
    assert job.read("stalls.synchronize_twice")[0] == ["returned", "returned"]
    assert job.read(case) != pytest.approx(stock.read(case), rel=0.1), "the link is too fast"


@pytest.mark.long
def test_the_order_holds_on_a_shared_gpu(tmp_path):
    case, variables = "shared_gpu.sum_of_a_scatter", {"FAKE_GPUS": "1"}
    job = jobs.run_job(tmp_path, "gradsum", [case], backend=None, machines=1, variables=variables)
    assert job.read(case) == [6.0, 6.0]


@pytest.fixture(scope="module")
def variants(tmp_path_factory):
    return jobs.run_both(tmp_path_factory.mktemp("variants"), VARIANTS, backend=None)


@pytest.mark.parametrize("case", VARIANTS)
def test_variants(variants, case):
    jobs.assert_same_values(*variants, case)
    if case.startswith("variants.nccl") and variants[0].read(case)[0] is not None:
        assert jobs.measure_nccl_share(*variants, case) < 0.01


def test_a_large_coalesced_sum_logs_its_slow_path(variants):
    assert variants[1].log.count("come neither from DDP's buckets nor from FSDP2") == 1


def test_variants_end_cleanly(variants):
    jobs.assert_success(variants[1])
    stock, ours = (job.log.count("finalize") for job in variants)
    assert ours <= stock, variants[1].tail  # torch itself does not finalize an aborted group


@pytest.mark.long
def test_an_abort_frees_the_ranks_of_all_machines(tmp_path):
    job = jobs.run_job(tmp_path, "gradsum", ["aborts.every_wait"], backend=None)
    assert all(job.read("aborts.every_wait"))
    jobs.assert_success(job)

"""With keys, calls between machines have torchrun's values and order, and leave NCCL nothing."""

import pytest

from tests.cuda import jobs

CASES = jobs.list_cases("sealed")
UNLIKE = ("sealed.every_call", "sealed.captured_calls")
LONG = pytest.mark.long


@pytest.fixture(scope="module", params=[2, pytest.param(1, marks=LONG)])
def shape(request):
    return {"gpus": request.param, "device_id": False}


@pytest.fixture(scope="module")
def job(tmp_path_factory, shape):
    return jobs.run_job(tmp_path_factory.mktemp("gradsum"), "gradsum", CASES, **shape)


@pytest.mark.parametrize("case", CASES)
def test_a_case_gets_its_values_on_its_own_gpu(job, case):
    jobs.assert_own_contexts(job, case)


def test_nccl_sends_nothing_to_another_machine(job):
    assert not any(job.read("sealed.every_call"))


def test_a_captured_call_is_refused(job):
    for errors in job.read("sealed.captured_calls"):
        assert len(errors) == 3
        assert all("CUDA graph" in error and "--no-encrypt" in error for error in errors)


def test_the_job_ends_cleanly(job):
    jobs.assert_success(job)
    jobs.assert_finalized(job)


@LONG
def test_torchrun_has_the_same_values_and_sends_them_with_nccl(tmp_path, job, shape):
    stock = jobs.run_job(tmp_path, "torchrun", CASES, **shape)
    for case in CASES:
        if case not in UNLIKE:
            jobs.assert_same_values(stock, job, case)
    assert "collectives" in stock.read("sealed.every_call")[0]


@LONG
def test_the_backend_gradsum_has_these_values_too(tmp_path):
    cases = [case for case in CASES if "unawaited" not in case]  # that one needs NCCL's order
    job = jobs.run_job(tmp_path, "gradsum", cases, backend="gradsum", device_id=False)
    for case in cases:
        job.read(case)
    assert not any(job.read("sealed.every_call"))
    jobs.assert_success(job)


@LONG
def test_without_encryption_a_carried_gather_connects_nccl(tmp_path):
    case = "sealed.a_batch_of_two_ranks_follows_a_gather"
    job = jobs.run_job(tmp_path, "gradsum", [case], device_id=False, flags="--no-encrypt")
    job.read(case)

"""With ``--local group`` one copy of the gradients crosses a machine's bus, in unedited scripts."""

import re

import pytest

from tests.cuda import jobs

pytestmark = pytest.mark.long

OWN = ["horovod", "byteps_ddp"]
GROUP = ["large_all_reduce", "uneven_data"]
REMEDY = "start all launchers with --local group, or with GRADSUM_LOCAL=group"


def run(folder, names, flags=""):
    cases = [f"machine_sums.{name}" for name in names]
    return jobs.run_job(folder, "gradsum", cases, backend=None, flags=flags)


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    names = [*OWN, "error_feedback", GROUP[0], "asynchronous_sum", *GROUP[1:]]
    return run(tmp_path_factory.mktemp("group"), names, "--local group")


@pytest.mark.parametrize(
    ("name", "error", "copies"),
    [("horovod", 1e-5, 1), ("byteps_ddp", 1e-5, 1), ("error_feedback", 0.02, 0.25)],
)
def test_a_script_needs_no_process_group(job, name, error, copies):
    jobs.assert_own_contexts(job, f"machine_sums.{name}")
    for rank in job.read(f"machine_sums.{name}"):
        assert rank["error"] < error
        assert rank["copies"] == pytest.approx(copies, abs=0.05)
        assert not rank["group"]


def test_the_script_can_create_its_process_group_later(job):
    for rank in job.read("machine_sums.large_all_reduce"):
        assert rank == {"error": 0, "copies": pytest.approx(1, abs=0.05)}
    assert all(rank["error"] < 1e-5 for rank in job.read("machine_sums.uneven_data"))


def test_an_asynchronous_sum_that_blocks_says_so_once(job):
    assert job.read("machine_sums.asynchronous_sum") == [{"error": 0}] * 4
    (line,) = re.findall("INFO.*sums block the backward pass.*", job.log)
    assert line.endswith("at once; start all launchers without it")


def test_the_job_ends_cleanly(job):
    jobs.assert_success(job)
    jobs.assert_finalized(job)
    assert "without a sum on the GPUs" not in job.log


def test_each_use_of_the_relay_names_the_setting(tmp_path):
    job = run(tmp_path, [*OWN, "manual_sum", *GROUP, "error_feedback"])
    for name in *OWN, "manual_sum", "large_all_reduce":
        for rank in job.read(f"machine_sums.{name}"):
            assert rank["error"] < 1e-5
            assert rank["copies"] == pytest.approx(1 if name in OWN else 2, abs=0.05)
    lines = re.findall("gradients take the relay.*", job.log)
    reasons = ["sums them itself", "neither from DDP", "join()", "are compressed"]
    assert [sum(reason in line for line in lines) for reason in reasons] == [1] * len(lines), lines
    for line in lines:  # the setting would make the sums of join() block the backward pass
        needs_group = "join()" not in line and "itself" not in line
        assert line.endswith(REMEDY) == ("--local group" in line) == needs_group, line
    for record in job.read_records("machine_sums.error_feedback"):
        assert REMEDY in record["error"]


def test_the_setting_is_not_recommended_for_asynchronous_sums(tmp_path):
    job = jobs.run_job(tmp_path, "gradsum", ["machine_sums.asynchronous_sum"])
    (line,) = re.findall("gradients take the relay.*", job.log)
    assert "--compare" in line and "--local group" not in job.log


def test_a_job_ends_quietly_with_blocking_waits(tmp_path):
    variables = {"TORCH_NCCL_BLOCKING_WAIT": "1"}
    job = jobs.run_job(tmp_path, "gradsum", ["training.ddp"], machines=1, variables=variables)
    jobs.assert_success(job)
    jobs.assert_finalized(job)

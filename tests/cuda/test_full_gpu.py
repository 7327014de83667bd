"""A nearly full GPU opens a communicator, or all ranks get an error that names its memory."""

import re
from importlib.metadata import version

import pytest
from packaging.version import Version

from tests.cuda import jobs

VALUES = {"gather": [0, 1, 2, 3], "ddp": [1.5], "broadcast": [3]}
SHORTAGE = r"GPU cuda:1 of \S+ is probably out of memory, with \d{2,3} MiB free of 40960 MiB"


def run(folder, names):
    # A rank that waited for the lease, or for a stall, would be ended before it records an error.
    variables = {"CASE_SECONDS": "110"}
    cases = [f"full_gpu.{name}" for name in names]
    return jobs.run_job(folder, "gradsum", cases, device_id=False, variables=variables)


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    return run(tmp_path_factory.mktemp("full"), [*VALUES, "failed_broadcast", "failed_gather"])


def assert_all_ranks_name_the_gpu(job, case):
    errors = [record.get("error", "") for record in job.read_records(case)]
    for error in errors:
        assert re.search(f"rank 1 cannot connect NCCL.*{SHORTAGE}", error), error + job.tail
    assert "smaller batch" in errors[1]
    assert "check the network" not in job.log
    assert "Timeout (" not in job.log, f"a rank has waited until rank.py ended it{job.tail}"


@pytest.mark.parametrize("name", VALUES)
def test_the_cache_makes_room(job, name):
    assert job.read(f"full_gpu.{name}") == [VALUES[name]] * 4
    jobs.assert_own_contexts(job, f"full_gpu.{name}")


def test_the_exchange_names_a_full_gpu(job):
    assert_all_ranks_name_the_gpu(job, "full_gpu.failed_gather")


def test_a_group_that_connects_late_names_a_full_gpu(job):
    record = job.read_records("full_gpu.failed_broadcast")[1]
    if Version(version("torch")).release >= (2, 15):
        pytest.skip("this torch connects a group when it is created")
    assert re.search(f"DistBackendError: {SHORTAGE}.*smaller batch", record["error"]), record


@pytest.mark.long
def test_ddp_names_a_full_gpu(tmp_path):
    assert_all_ranks_name_the_gpu(run(tmp_path, ["failed_ddp"]), "full_gpu.failed_ddp")

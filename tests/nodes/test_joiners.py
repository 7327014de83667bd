"""Nodes and single workers that join within an epoch, with real launchers."""

from pathlib import Path

import pytest

from tests.e2e.nodes import LIMIT, run_nodes

WORKER = Path(__file__).with_name("joining_worker.py")


def stop(job, folder, launchers):
    (folder / "stop").touch()
    assert [launcher.wait(LIMIT) for launcher in launchers] == [0, 0], job.describe()


@pytest.mark.parametrize(
    ("mode", "size"), [("workers", 1), pytest.param("fsdp", 2, marks=pytest.mark.long)]
)
def test_a_joiner_becomes_like_the_others_without_receiving_the_base(tmp_path, mode, size):
    with run_nodes(tmp_path, [WORKER, mode], 1, size, places=2, restarts=0) as job:
        job.wait_for(rank=0)
        job.launch("--join")
        job.wait_for(rank=size)
        stop(job, tmp_path, job.launchers)
        assert 0 < sum(record.get("sent", 0) for record in job.read()) < 10_000  # of 5 MiB


@pytest.mark.long
def test_unlike_workers_fail_alone(tmp_path):
    with run_nodes(
        tmp_path, [WORKER, "workers"], 1, 1, places=3, restarts=0, GRADSUM_DRIFT="warn"
    ) as job:

        def require_failure(launcher, text):
            assert launcher.wait(LIMIT) == 1 and text in launcher.err, job.describe()

        job.wait_for(rank=0)
        require_failure(job.launch("--join", FAULT="sum"), "has joined within an epoch")
        require_failure(job.launch("--join", FAULT="batch"), "batch size is 2")
        drifted = job.launch("--join", FAULT="drift")
        job.wait_for(fault="drift")
        sound = job.launch("--join")
        require_failure(drifted, "model.1.bias differs")
        require_failure(job.launch("--join", FAULT="drift"), "model.1.bias differs")
        stop(job, tmp_path, [job.launchers[0], sound])

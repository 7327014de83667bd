"""A node that hangs in a save or before a barrier is replaced, and a drained one just ends."""

import signal
from pathlib import Path

import pytest

from tests.e2e.nodes import LIMIT, run_nodes

WORKER = Path(__file__).with_name("trouble_worker.py")
long = pytest.mark.long


def require_clean_exits(job):
    for launcher in job.launchers:
        assert "terminate called" not in launcher.err and "SIGABRT" not in launcher.err, (
            launcher.err
        )


@pytest.mark.parametrize(
    ("kind", "size", "orders"),
    [
        ("ddp", 2, ["hang in save"]),
        pytest.param("fsdp", 2, ["hang in save", "hang before barrier", "fail"], marks=long),
        pytest.param("ddp", 1, ["hang before barrier", "fail"], marks=long),
    ],
)
def test_a_hung_node_is_restarted_and_a_drained_one_exits_cleanly(tmp_path, kind, size, orders):
    with run_nodes(tmp_path, [WORKER, kind], size=size, GRADSUM_EVICT_AFTER="3") as job:
        for life, order in enumerate(orders):
            job.wait_for(rank=0, life=life)
            (tmp_path / order).touch()
            job.wait_for(rank=0, life=life + 1)
        assert "it makes no progress" in job.coordinator.err
        job.signal_rank(size, signal.SIGTERM)
        assert job.launchers[1].wait(LIMIT) == 143, job.describe()
        (tmp_path / "stop").touch()
        assert job.launchers[0].wait(LIMIT) == 0, job.describe()
        assert {record["life"] for record in job.read(rank=size)} == {0}
        require_clean_exits(job)


@long
@pytest.mark.parametrize(("kind", "size"), [("ddp", 1), ("fsdp", 2)])
def test_a_leader_that_saves_slowly_or_sleeps_stays(tmp_path, kind, size):
    with run_nodes(tmp_path, [WORKER, kind], size=size, GRADSUM_EVICT_AFTER="3") as job:
        job.wait_for(rank=0)
        for order, done in (("save slowly", "save"), ("sleep", "sleep")):
            (tmp_path / order).touch()
            job.wait_for(done=done)
        (tmp_path / "stop").touch()
        assert [launcher.wait(LIMIT) for launcher in job.launchers] == [0, 0], job.describe()
        assert "evict_after" not in job.coordinator.err

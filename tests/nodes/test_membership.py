"""A node fails, leaves and joins whole (E11), with real launchers."""

import signal
from collections import defaultdict
from pathlib import Path

import psutil

from tests.e2e.nodes import LIMIT, run_nodes
from tests.support.polling import until

WORKER = [Path(__file__).with_name("membership_worker.py")]


def wait_for_restart(job, old):
    """Wait until new processes have taken the ranks of ``old``, which must have exited."""
    for rank, pid in old.items():
        job.wait_for(lambda record, pid=pid: record["pid"] != pid, rank=rank, size=4)
    until(lambda: not any(map(is_alive, old.values())), LIMIT)


def is_alive(pid):
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def find_pids(job, *ranks):
    return {rank: job.wait_for(rank=rank)["pid"] for rank in ranks}


def require_equal_weights(job):
    weights = defaultdict(set)
    for record in job.read():
        first = record["rank"] // 2 * 2
        assert record["group"] == [record["rank"] % 2, 2, 2 * first + 1]
        weights[record["step"]].add(tuple(record["weights"]))
    assert {len(values) for values in weights.values()} == {1}


def test_nodes_are_killed_restarted_refused_added_and_drained_whole(tmp_path):
    with run_nodes(tmp_path, WORKER, places=4) as job:
        old, survivors = find_pids(job, 0, 1), find_pids(job, 2, 3)
        job.signal_rank(1)
        wait_for_restart(job, old)
        assert "starting all workers of this node again" in job.launchers[0].err
        assert "is evicted with its node" in job.coordinator.err

        odd = job.launch("--join", size=3)
        assert odd.wait(LIMIT) == 1
        assert "has 3 ranks, but the job's nodes have 2" in odd.err

        added = job.launch("--join")
        rank = job.wait_for(lambda record: record["rank"] > 3, size=6)["rank"]
        job.signal_rank(rank, signal.SIGTERM)  # one rank's request drains its node
        assert added.wait(LIMIT) == 143, job.describe()

        (tmp_path / "stop").touch()
        assert [launcher.wait(LIMIT) for launcher in job.launchers[:2]] == [0, 0], job.describe()
        for rank, pid in survivors.items():
            steps = [record["step"] for record in job.read(rank=rank, pid=pid)]
            assert steps == list(range(job.read()[-1]["step"] + 1))
        require_equal_weights(job)


def test_a_rank_that_leaves_without_a_fence_still_drains_its_node(tmp_path):
    with run_nodes(tmp_path, WORKER) as job:
        (tmp_path / f"hurry-{find_pids(job, 3)[3]}").touch()
        until(lambda: not job.launchers[1].running or "again" in job.launchers[1].err, LIMIT)
        assert "again" not in job.launchers[1].err and job.launchers[1].wait(LIMIT) == 143
        job.wait_for(rank=0, size=2)
        (tmp_path / "stop").touch()
        assert job.launchers[0].wait(LIMIT) == 0, job.describe()
        require_equal_weights(job)


def test_a_node_that_hangs_is_evicted_and_restarted(tmp_path):
    limits = {"GRADSUM_EVICT_AFTER": "6", "GRADSUM_LEASE": "6"}
    with run_nodes(tmp_path, WORKER, restarts=2, **limits) as job:
        old = find_pids(job, 2, 3)
        job.signal_rank(3, signal.SIGSTOP)
        wait_for_restart(job, old)
        assert "no heartbeat for" in job.coordinator.err

        old = find_pids(job, 2, 3)
        (tmp_path / f"hang-{old[2]}").touch()
        until(lambda: "longer than evict_after allows" in job.coordinator.err, LIMIT, job.describe)
        until(lambda: not set(find_pids(job, 2, 3).values()) & set(old.values()), LIMIT)

        job.signal_rank(3, signal.SIGSTOP)  # else its own exit code may reach the launcher first
        job.signal_rank(2)  # no restart is left
        assert job.launchers[1].wait(LIMIT) == 128 + signal.SIGKILL
        (tmp_path / "stop").touch()
        assert job.launchers[0].wait(LIMIT) == 0, job.describe()
        require_equal_weights(job)

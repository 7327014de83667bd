"""``gradsum stop`` and signals to a coordinator save a job with ``autosave``."""

import re
import signal
import socket
import sys
import time
from pathlib import Path

import pytest

from gradsum.proto.transport.ports import find_lasting_port
from tests.nodes.trainers import require_equal, run_trainers
from tests.support.cluster import Cluster
from tests.support.polling import until

LIMIT = 180.0
LONG = pytest.mark.long
WORKER = Path(__file__).with_name("stopped_worker.py")


class Job:
    """Two launchers on loopback, each with its own disk unless the job has no nodes."""

    def __init__(self, cluster, kind, flags):
        self.cluster, self.folder, self.kind, self.flags = cluster, cluster.folder, kind, flags
        self.address = f"127.0.0.1:{find_lasting_port()}"

    def start(self, saved="saved", **variables):
        launchers = []
        for node in range(2):
            words = f"gradsum launch --keys keys --coordinator {self.address} {self.flags} --job j"
            words += f" --nnodes 2 --node-rank {node} --nproc-per-node 1 --"
            script = [sys.executable, str(WORKER), self.kind, str(self.folder)]
            disk = saved if self.kind == "plain" else f"{saved}-{node}"
            launchers.append(
                self.cluster.launch(node, [*words.split(), *script], SAVED=disk, **variables)
            )
        return launchers

    def wait_for(self, name):
        paths = [self.folder / f"{name}-{rank}" for rank in range(2)]

        def has_arrived():
            assert set(self.cluster.exit_codes) == {None}, self.cluster.tail
            return all(path.exists() for path in paths)

        until(has_arrived, LIMIT, lambda: self.cluster.tail)

    def run_command(self, words):
        command = [sys.executable, "-m", "gradsum", *words.split(), "--keys", "keys"]
        return self.cluster.processes.spawn(command, name=words.split()[0])

    def stop(self, flags=""):
        return self.run_command(f"stop j --coordinator {self.address} --timeout 60 {flags}")

    def finish(self, saved, steps):
        """Run to a step, and return the first step and the weights."""
        launchers = self.start(saved, STEPS=str(steps))
        assert [each.wait(LIMIT) for each in launchers] == [0, 0], self.cluster.tail
        found = re.search(r"from (\d+): (.*)", launchers[0].out)
        return int(found[1]), found[2]


@pytest.mark.parametrize(
    ("kind", "flags"),
    [("nodes", "--serve --min-workers 1"), pytest.param("plain", "--serve", marks=LONG)],
)
def test_a_stopped_job_resumes_as_if_it_had_run_on(tmp_path, kind, flags):
    with Cluster(tmp_path) as cluster:
        job = Job(cluster, kind, f"{flags} --max-restarts 2")
        launchers = job.start()
        job.wait_for("training")
        stop = job.stop()
        assert stop.wait(LIMIT) == 0, stop.tail + cluster.tail
        assert [each.wait(LIMIT) for each in launchers] == [1, 1], cluster.tail
        assert "starting all workers" not in cluster.log and "starting it again" not in cluster.log
        assert "waiting for a step boundary" in stop.err
        step = int(re.search(r"is stopped; step (\d+) is saved in", stop.out)[1])
        for disk in ["saved"] if kind == "plain" else ["saved-0", "saved-1"]:
            assert f"{tmp_path / disk} on {socket.gethostname()}" in stop.out
        first, weights = job.finish("saved", step + 3)
        assert first == step >= 3
        assert job.finish("fresh", step + 3) == (0, weights)


@LONG
def test_a_job_that_hangs_is_stopped_at_once_and_its_survivor_saves(tmp_path):
    with Cluster(tmp_path) as cluster:
        (tmp_path / "hang").touch()
        job = Job(cluster, "nodes", "--serve --min-workers 1 --grace 20")
        launchers = job.start()
        job.wait_for("hanging")
        patient = job.stop()
        until(lambda: "--now ends a job that hangs" in patient.err, LIMIT, lambda: patient.tail)
        stop = job.stop("--now")
        assert (stop.wait(LIMIT), patient.wait(LIMIT)) == (0, 0), stop.tail + cluster.tail
        assert f"step 3 is saved in {tmp_path / 'saved-0'} on" in stop.out
        assert launchers[0].wait(LIMIT) == 1
        launchers[1].send_signal(signal.SIGTERM)


@LONG
def test_workers_that_crash_during_a_stop_do_not_start_again(tmp_path):
    with Cluster(tmp_path) as cluster:
        (tmp_path / "hang").touch()
        job = Job(cluster, "nodes", "--serve --min-workers 1 --max-restarts 2")
        launchers = job.start(CRASHES="1")
        job.wait_for("hanging")
        assert job.stop().wait(LIMIT) == 6, cluster.tail
        assert [each.wait(LIMIT) for each in launchers] == [6, 6], cluster.tail
        assert "starting all workers" not in cluster.log and "no step is saved" in cluster.log


@LONG
def test_a_stop_whose_save_fails_does_not_exit_with_0(tmp_path):
    with Cluster(tmp_path) as cluster:
        job = Job(cluster, "plain", "--serve")
        launchers = job.start()
        job.wait_for("training")
        (tmp_path / "saved").rmdir()
        (tmp_path / "saved").touch()
        stop = job.stop()
        assert stop.wait(LIMIT) == 6, stop.tail + cluster.tail
        assert "has not saved its last steps" in stop.out and "the save has failed" in stop.err
        assert all(each.wait(LIMIT) for each in launchers)


@LONG
def test_a_job_without_nodes_saves_when_its_coordinator_is_interrupted(tmp_path):
    with Cluster(tmp_path) as cluster:
        job = Job(cluster, "plain", "")
        coordinator = job.run_command(f"coordinator --bind {job.address} --workers 2 --servers 1")
        server = job.run_command(f"server --coordinator {job.address}")
        launchers = job.start()
        job.wait_for("training")
        coordinator.send_signal(signal.SIGINT)
        assert coordinator.wait(LIMIT) == 130, coordinator.tail
        assert [each.wait(LIMIT) for each in launchers] == [3, 3], cluster.tail
        assert (tmp_path / "saved/.metadata").exists(), cluster.tail
        server.stop(LIMIT)


@LONG
def test_gradsum_run_does_not_restart_a_stopped_job(tmp_path):
    with Cluster(tmp_path, 1) as cluster:
        job = Job(cluster, "plain", "")
        words = "gradsum run --standalone --nproc-per-node 2 --max-restarts 2 --keys keys"
        words += f" --coordinator {job.address} {WORKER} plain {tmp_path}"
        launcher = cluster.launch(0, words.split(), GRADSUM_JOB="j")
        job.wait_for("training")
        stop = job.stop()
        assert (stop.wait(LIMIT), launcher.wait(LIMIT)) == (0, 1), stop.tail + cluster.tail
        assert "is saved in" in stop.out and "does not start again" in launcher.err


@LONG
def test_a_stopped_trainer_resumes_to_the_result_of_a_stock_one(tmp_path):
    with run_trainers(tmp_path, "", 2, max_steps=24) as run:
        run.train_to(2)
        stop = run.job.gradsum("stop", "default", "--coordinator", run.job.address)
        until(lambda: "waiting for" in stop.err or not stop.running, LIMIT, lambda: stop.tail)
        while stop.running and run.step < 20:
            run.release(run.step + 2)
            run.step += 1
            until(lambda: not stop.running or run.job.read(event="step", step=run.step), LIMIT)
            time.sleep(0.3)  # a step that the stop's messages can overtake
        assert stop.wait(LIMIT) == 0, stop.tail + run.job.describe()
        assert [each.wait(LIMIT) for each in run.job.launchers] == [1, 1], run.job.describe()
    step = run.job.read(event="step")[-1]["step"] + 1
    assert f"step {step} is saved in {tmp_path / 'run'} on" in stop.out
    with run_trainers(tmp_path, "", 2, max_steps=24) as run:
        ends = run.finish()
    assert run.job.read(event="step")[0]["step"] == step
    require_equal(ends, run.train_stock(2), keys="step eval_loss grad_norm num_tokens")

"""All launchers of an elastic job end as the leader's command does."""

import shlex
import signal
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from gradsum.proto.transport.ports import find_lasting_port
from tests.nodes.trainers import OFFLINE
from tests.support.cluster import LIMIT, Cluster
from tests.support.polling import until

long = pytest.mark.long
WORKER = str(Path(__file__).with_name("ending_worker.py"))
SETTINGS = {"GRADSUM_HEARTBEAT": "0.5", "GRADSUM_SUSPECT": "2", "GRADSUM_LEASE": "6"}
WAITS = "waiting for the leader's command"


class Job(Cluster):
    """Machines with their own disks, on which the launchers run ending_worker.py."""

    def __init__(self, folder, nodes, *, emulated=False):
        variables = {"ENDING_FOLDER": str(folder), **SETTINGS, **OFFLINE}
        super().__init__(folder, nodes, emulated=emulated, variables=variables)
        self.keys = f"--keys {folder / 'keys'}"
        self.disks = [folder / str(node) for node in range(nodes)]
        self.daemons = []  # the coordinator and the server, if they are separate
        (folder / "events").touch()

    def start(self, flags, *options, command=None):
        flags += f" {self.keys} --finished-file finished --saved-file saved"
        for node, disk in enumerate(self.disks):
            disk.mkdir(exist_ok=True)
            words = f"gradsum launch {flags.format(node=node)} --".split()
            self.launch(node, [*words, *(command or [sys.executable, WORKER, *options])], disk)

    def list_events(self, kind):
        """Return the disk on which each event of a kind has happened."""
        lines = (self.folder / "events").read_text().splitlines()
        return [int(line.split()[1]) for line in lines if line.startswith(kind)]

    def find(self, name):
        return [node for node, disk in enumerate(self.disks) if (disk / name).exists()]

    def wait_for_waiting(self, *nodes):
        def are_waiting():
            assert self.exit_codes == [None] * self.nodes, self.tail
            return self.list_events("export") and all(WAITS in self.logs[n] for n in nodes)

        until(are_waiting, LIMIT, lambda: f"the launchers wait{self.tail}")

    def check_model(self, node, finished):
        assert self.find("model") == self.find("saved") == [node], self.tail
        assert (self.disks[node] / "model").read_text() == "6.000"
        assert self.find("finished") == finished


@contextmanager
def run_service(folder, kind="separate", workers=1):
    """Yield a job of two machines without ``--failover``, and the flags that reach its service."""
    address = f"127.0.0.1:{find_lasting_port()}"
    flags = f"--coordinator {address} --nnodes 2 --node-rank {{node}}"
    if kind != "once":  # whose launchers learn from their workers that the job is elastic
        flags += f" --min-workers {workers}"
    flags += f" --nproc-per-node {workers}"
    with Job(folder, 2) as job:
        daemons = job.daemons
        if kind == "serve":
            flags += " --serve"
        else:
            sizes = "--jobs 2" if kind == "jobs" else f"--workers {2 * workers}"
            sizes += f" --servers 1 --min-workers {workers}"
            sizes += f" --{kind}" if kind in ("once", "outlive-job") else ""
            for words in f"coordinator --bind {address} {sizes}", f"server --coordinator {address}":
                command = [sys.executable, "-m", "gradsum", *f"{words} {job.keys}".split()]
                daemons.append(job.processes.spawn(command, name=words.split()[0]))
        try:
            yield job, f"{flags} --job ending"
        finally:
            for daemon in reversed(daemons):
                daemon.stop(LIMIT)


@pytest.mark.parametrize(
    "options",
    [(), *(pytest.param(("trainer", each), marks=long) for each in ("", "best", "no-saves"))],
)
def test_the_survivors_export_the_model_of_a_leader_that_vanishes(tmp_path, options):
    (tmp_path / "slow").touch()
    with Job(tmp_path, 3, emulated=True) as job:
        job.start("--failover " + ",".join(each.address for each in job.machines), *options)
        job.wait_for_waiting(1, 2)
        steps = job.list_events("step")
        job.lose(0)
        (tmp_path / "slow").unlink()
        assert job.wait()[1:] == [0, 0], job.tail
        job.check_model(1, finished=[1, 2])
        assert job.list_events("export") == [0, 1]
        assert job.list_events("step") == steps


@pytest.mark.parametrize(
    ("kind", "workers"),
    [
        ("separate", 1),
        pytest.param("separate", 2, marks=long),
        pytest.param("serve", 2, marks=long),
        pytest.param("jobs", 1, marks=long),
    ],
)
def test_one_restart_repeats_an_export_that_has_failed_behind_a_wrapper(tmp_path, kind, workers):
    (tmp_path / "failure-1").touch()
    wrapper = ["sh", "-ec", f"{shlex.join([sys.executable, WORKER, 'shutdown'])}; echo done"]
    with run_service(tmp_path, kind, workers) as (job, flags):
        job.start(f"{flags} --max-restarts 1", command=wrapper)
        assert job.wait() == [0, 0], job.tail
        job.check_model(0, finished=[0, 1])
        assert job.list_events("export") == [0, 0]
        assert len(job.list_events("step")) == 6 * 2 * workers


@long
@pytest.mark.parametrize(("flag", "code"), [("", 9), ("--unsaved-exit-code 73", 73)])
def test_all_launchers_fail_once_the_restarts_are_spent(tmp_path, flag, code):
    for number in range(3):
        (tmp_path / f"failure-{number}").touch()
    with run_service(tmp_path, "serve") as (job, flags):
        job.start(f"{flags} --max-restarts 1 {flag}")
        assert job.wait() == [code, code], job.tail
        assert job.list_events("export") == [0, 0]
        assert job.find("finished") == job.find("saved") == []
        assert all("no restart left" in log for log in job.logs), job.tail


@long
@pytest.mark.parametrize("option", ["no-checkpoint", "no-state"])
def test_a_job_without_a_checkpoint_fails_instead_of_training_again(tmp_path, option):
    (tmp_path / "failure-1").touch()
    with run_service(tmp_path) as (job, flags):
        job.start(f"{flags} --max-restarts 5", option)
        assert job.wait() == [9, 9], job.tail
        assert len(job.list_events("step")) == 6 * 2
        assert all("has a checkpoint" in log for log in job.logs), job.tail


@long
@pytest.mark.parametrize(("option", "code"), [("", 0), ("no-checkpoint", 9)])
def test_one_machine_repeats_its_ending_only_from_a_checkpoint(tmp_path, option, code):
    (tmp_path / "failure-1").touch()
    with Job(tmp_path, 1) as job:
        flags = "--standalone --nproc-per-node 2 --min-workers 2 --max-restarts 3"
        job.start(flags, option, "shutdown")
        assert job.wait() == [code], job.tail
        assert len(job.list_events("step")) == 6 * 2
        assert job.find("model") == ([] if code else [0])


def test_a_launcher_that_waits_obeys_sigterm_and_the_leader_finishes_alone(tmp_path):
    (tmp_path / "slow").touch()
    ending = f'[ "$RANK" = 0 ] || exit 0; echo export 0 >> {tmp_path}/events'
    ending += f"; while [ -e {tmp_path}/slow ]; do sleep 0.05; done; printf 6.000 > model"
    with run_service(tmp_path, "serve") as (job, flags):
        job.start(f"{flags} --wait-for-leader", command=["sh", "-c", ending])
        job.wait_for_waiting(1)
        job.launchers[1].send_signal(signal.SIGTERM)
        assert job.launchers[1].wait(LIMIT) == 128 + signal.SIGTERM
        (tmp_path / "slow").unlink()
        assert job.launchers[0].wait(LIMIT) == 0, job.tail
        job.check_model(0, finished=[0])


def test_a_coordinator_with_once_stays_for_a_leader_that_outlasts_every_deadline(tmp_path):
    (tmp_path / "slow").touch()
    with run_service(tmp_path, "once") as (job, flags):
        job.start(f"{flags} --stall-timeout 10", "shutdown")
        job.wait_for_waiting(1)
        until(lambda: "still waiting" in job.logs[1], LIMIT, lambda: f"a reminder{job.tail}")
        (tmp_path / "slow").unlink()
        assert job.wait() == [0, 0], job.tail
        job.check_model(0, finished=[0, 1])


@long
@pytest.mark.parametrize(("kind", "code"), [("once", 1), ("outlive-job", 0)])
def test_a_coordinator_that_ends_with_its_job_stays_for_the_leaders_wrapper(tmp_path, kind, code):
    (tmp_path / "slow").touch()
    script = "import os, gradsum; gradsum.init(); gradsum.barrier()"
    if kind == "once":  # which the coordinator takes for a failure
        script += "; os._exit(0)"
    wrapper = shlex.join([sys.executable, "-c", script])
    wrapper += f'; [ "$RANK" = 0 ] || exit 0; echo export 0 >> {tmp_path}/events'
    wrapper += f"; while [ -e {tmp_path}/slow ]; do sleep 0.05; done; printf 6.000 > model"
    with run_service(tmp_path, kind) as (job, flags):
        coordinator = job.daemons[0]
        job.start(flags, command=["sh", "-c", wrapper])
        job.wait_for_waiting(1)
        coordinator.wait_for_log("is over", LIMIT)
        if kind == "outlive-job":
            coordinator.terminate()
            coordinator.wait_for_log("exiting when the command of the job's leader", LIMIT)
        (tmp_path / "slow").unlink()
        assert job.wait() == [0, 0], job.tail
        assert coordinator.wait(LIMIT) == code
        job.check_model(0, finished=[0, 1])


@long
def test_a_leader_that_was_started_by_hand_fails_no_launcher(tmp_path):
    with run_service(tmp_path) as (job, flags):
        words = flags.format(node=1).split()
        by_hand = {"RANK": "0", "WORLD_SIZE": "2", "GRADSUM_KEYS": str(tmp_path / "keys")}
        by_hand |= {"GRADSUM_JOB": "ending", "GRADSUM_COORDINATOR": words[1]}
        (tmp_path / "train.py").write_text("import gradsum; gradsum.init(); gradsum.barrier()")
        job.launch(0, ["train"], tmp_path, **by_hand)
        words += [*job.keys.split(), "--", sys.executable, "train.py"]
        job.launch(1, ["gradsum", "launch", *words], tmp_path)
        assert job.wait() == [0, 0], job.tail
        assert "no launcher reports on this job's leader" in job.logs[1]


def test_a_command_that_never_calls_init_waits_for_nobody(tmp_path):
    with Job(tmp_path, 1) as job:
        job.start(f"--coordinator 127.0.0.1:{find_lasting_port()} --join", command=["true"])
        assert job.wait() == [0], job.tail
        assert WAITS not in job.logs[0]

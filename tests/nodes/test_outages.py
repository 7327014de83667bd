"""``gradsum run`` waits for a machine that is cut off or stopped, as torchrun does."""

import json
import os
import signal
import sys
import time
from contextlib import ExitStack, closing

import pytest

from benchmarks.harness.links import Lab, Unavailable
from gradsum.proto.transport.keys import generate
from tests.nodes import outage_worker
from tests.nodes.torchrun_worker import make_model, take_step
from tests.support import ROOT
from tests.support.daemons import Daemons
from tests.support.polling import until
from tests.support.processes import LIMIT

pytestmark = pytest.mark.netns
long = pytest.mark.long


class Job:
    """Machines a and b train, and c may be a spare."""

    def __init__(self, lab, processes, folder):
        self.lab, self.processes, self.folder = lab, processes, folder

    def start_command(self, node, words):
        command = [sys.executable, "-m", "gradsum", *words.split()]
        return self.processes.spawn(self.lab.command(node, command))

    def start(self, options="", arguments=""):
        words = f"run --keys keys --nnodes 2 --master-addr {self.lab.address('a')} {options}"
        script = f"-m {outage_worker.__name__} {arguments}"
        self.machines = [
            self.start_command(node, f"{words} --node-rank {rank} {script}")
            for rank, node in enumerate("ab")
        ]
        until(lambda: len([*self.folder.glob("pid-*")]) == 2, 2 * LIMIT, "training")
        self.pids = [int((self.folder / f"pid-{rank}").read_text()) for rank in range(2)]

    def cut_off(self, node, seconds):
        self.lab.set_connected(node, False)
        time.sleep(seconds)
        self.lab.set_connected(node, True)

    def signal_machine(self, node, number):
        self.lab.space(node).signal_processes(number)

    def finish(self):
        """Check that the job ends with the weights of one process."""
        (self.folder / "stop").touch()
        for machine in self.machines:
            assert machine.wait(2 * LIMIT) == 0 and "ERROR" not in machine.err, machine.tail
        results = [json.loads(file.read_text()) for file in self.folder.glob("result-*")]
        model, steps = make_model(), results[0][1]
        for step in range(steps):
            take_step(model, step)
        weights = pytest.approx(model.weight.flatten().tolist(), abs=1e-5)
        assert results == [["gradsum", steps, weights]] * 2


@pytest.fixture
def job(tmp_path):
    generate(tmp_path / "keys")
    path = os.pathsep.join([str(ROOT), str(ROOT / "src")])
    env = {"PYTHONPATH": path, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "eth0"}
    with ExitStack() as stack:
        try:
            lab = stack.enter_context(Lab(["a", "b", "c"], 1000.0))
        except Unavailable as why:
            pytest.skip(str(why))
        yield Job(lab, stack.enter_context(closing(Daemons(tmp_path, **env))), tmp_path)


def test_an_outage_beyond_the_lease_and_the_first_timeout_is_survived(job):
    job.start(arguments="20")
    job.cut_off("b", 22)
    job.finish()
    assert "The job waits for it, up to 1800 s" in job.machines[0].err


@long
@pytest.mark.parametrize(
    ("options", "node", "seconds"),
    [
        ("", "a", 75),
        ("--lease 30", "b", 20),
        ("--local relay", "b", 45),
        ("--collectives all", "b", 50),
    ],
)
def test_longer_outages(job, options, node, seconds):
    job.start(options)
    job.cut_off(node, seconds)
    job.finish()


@long
def test_stopped_processes_and_machines_are_waited_for(job):
    job.start()
    os.kill(job.pids[1], signal.SIGSTOP)
    time.sleep(15)
    os.kill(job.pids[1], signal.SIGCONT)
    for node in "ab":
        time.sleep(3)
        job.signal_machine(node, signal.SIGSTOP)
        time.sleep(45)
        job.signal_machine(node, signal.SIGCONT)
    job.finish()


@long
def test_an_early_spare_serves_the_job_and_is_dropped_when_it_is_lost(job):
    where = f"--coordinator {job.lab.address('a')}:7700 --bind {job.lab.address('c')}"
    spare = job.start_command("c", f"server {where} --keys keys")
    spare.wait_for_log("(start_timeout) for a job", 2 * LIMIT)
    job.start()
    spare.wait_for_log(" ready on tcp", LIMIT)
    job.lab.set_connected("c", False)
    job.machines[0].wait_for_log("lease 10 s", 40)
    job.finish()


@long
@pytest.mark.parametrize(("node", "named"), [("a", "it has exited"), ("b", "worker rank 1")])
def test_a_machine_whose_processes_die_in_an_outage_is_named_after_it(job, node, named):
    job.start()
    job.lab.set_connected(node, False)
    time.sleep(12)
    job.signal_machine(node, signal.SIGKILL)
    job.lab.set_connected(node, True)
    survivor = job.machines[node == "a"]
    assert survivor.wait(90) == 1 and named in survivor.err, survivor.tail

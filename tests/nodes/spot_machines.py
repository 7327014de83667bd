"""Emulated spot machines that run a spot_*.py under ``--failover``, with keys and own disks."""

import json
import os
import shutil
import signal
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from benchmarks.harness.links import Lab, Unavailable
from gradsum.proto.transport.keys import generate
from tests.nodes.trainers import OFFLINE
from tests.support import ROOT
from tests.support.daemons import Daemons
from tests.support.polling import until

LISTED, MACHINES = "abc", "abcde"
LEASE = float(os.environ.get("SPOT_LEASE", 3))
LIMIT = float(os.environ.get("SPOT_LIMIT", 150))
PATH = os.pathsep.join([str(ROOT / "src"), str(ROOT)])
SETTINGS = {"GRADSUM_HEARTBEAT": "0.2", "GRADSUM_SUSPECT": "1", "GRADSUM_LEASE": str(LEASE)}


class SpotJob:
    """A job of three machines. ``launchers`` has those that are alive, by name."""

    def __init__(self, lab, folder, script, options, size, machines):
        self.lab, self.folder, self.size, self.machines = lab, folder, size, machines
        self.launchers, self.ranks, self.records = {}, {}, []
        env = {"PYTHONPATH": PATH, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        self.processes = Daemons(folder, SPOT_FOLDER=str(folder), **env, **SETTINGS, **OFFLINE)
        self._script, self._options, self._offset = str(script), options, 0
        (folder / "records.jsonl").touch()
        generate(folder / "keys")

    def start(self):
        for rank, machine in enumerate(LISTED):
            self.boot(machine, rank)
        self.wait_for_all()

    def boot(self, machine, rank, listed=LISTED, *, has_key=True):
        """Run the command on a machine with an empty disk; without a rank, with --join."""
        disk = self.folder / machine
        shutil.rmtree(disk, ignore_errors=True)
        disk.mkdir()
        shutil.copytree(self.folder / "keys", disk / "keys")
        if not has_key:
            (disk / "keys/coordinator.secret").unlink()
        self.lab.set_connected(machine, True)
        listed = ",".join(map(self.lab.address, listed))
        words = ["launch", "--serve", "--failover", listed, "--job", "spot", "--grace", "60"]
        words += ["--keys", str(disk / "keys"), "--nproc-per-node", str(self.size)]
        words += (
            ["--join"] if rank is None else ["--nnodes=3", f"--node-rank={rank}", *self._options]
        )
        script = [sys.executable, self._script]
        command = ["env", "-C", str(disk), sys.executable, "-m", "gradsum", *words, "--"]
        command = self.lab.command(machine, command + script)
        self.launchers[machine] = self.processes.spawn(command, name=machine, SPOT_MACHINE=machine)
        self.ranks[machine] = rank

    def lose(self, machine, *, has_notice=False):
        """Cut a machine's link, kill its processes and empty its disk, perhaps after its exit."""
        launcher = self.launchers.pop(machine)
        if has_notice:
            assert launcher.wait(LIMIT) == 128 + signal.SIGTERM, launcher.tail
        self.lab.set_connected(machine, False)
        self.signal_machine(machine, signal.SIGSTOP)
        until(lambda: not self.signal_machine(machine, signal.SIGKILL), LIMIT, "the kill")
        launcher.wait(LIMIT)
        shutil.rmtree(self.folder / machine)
        return self.ranks.pop(machine)

    def signal_machine(self, machine, number):
        return self.lab.space(machine).signal_processes(number)

    def read(self, event, since=0.0):
        with (self.folder / "records.jsonl").open("rb") as file:
            file.seek(self._offset)
            for line in file.read().split(b"\n")[:-1]:
                self._offset += len(line) + 1
                self.records.append(json.loads(line))
        return [r for r in self.records if r["event"] == event and r["time"] >= since]

    def wait_until(self, find):
        """Return what ``find`` finds, and fail if a launcher exits first."""

        def is_found():
            assert all(each.running for each in self.launchers.values()), self.describe()
            return find()

        until(is_found, LIMIT, self.describe)
        return find()

    def wait_for_all(self):
        """Wait until all machines have taken a new step together, and return its record."""
        since, size = time.monotonic(), self.size * len(self.launchers)

        def find_step():
            steps = [record for record in self.read("step", since) if record["size"] == size]
            is_whole = {record["machine"] for record in steps} == self.launchers.keys()
            return is_whole and steps[-1]

        return self.wait_until(find_step)

    def find_host(self):
        """Return the machine whose coordinator runs the job."""
        address = self.read("step")[-1]["coordinator"].partition(":")[0]
        return next(machine for machine in self.machines if self.lab.address(machine) == address)

    def count_setbacks(self, since=0.0):
        """Return the steps by which the job has gone back, or which it has skipped, since then."""
        steps, count, last = self.read("step"), 0, 0
        seen = set()  # the processes that have taken a step
        for record in steps:
            is_first, step = record["pid"] not in seen, record["step"]
            seen.add(record["pid"])
            if is_first and step != last:
                count += abs(last + 1 - step) * (record["time"] >= since)
                last = step
            last = max(last, step)
        return count

    def finish(self):
        """Let the job end, and return the last records of its workers, whose weights are equal."""
        (self.folder / "finish").touch()
        codes = [launcher.wait(LIMIT) for launcher in self.launchers.values()]
        assert not any(codes), self.describe()
        ends = self.read("end")
        assert ends and all(end["weights"] == ends[0]["weights"] for end in ends)
        return ends

    def describe(self):
        return "\n".join(f"--- {name}\n{each.tail}" for name, each in self.launchers.items())


@contextmanager
def run_spot_job(folder, kind, *options, size=1, machines=MACHINES):
    """Start a job of a loop or of the Trainer on the listed machines."""
    script = Path(__file__).with_name(f"spot_{kind}.py")
    with ExitStack() as stack:
        try:
            lab = stack.enter_context(Lab(machines, 1000.0))
        except Unavailable as why:
            pytest.skip(str(why))
        job = SpotJob(lab, folder, script, options or (f"--min-workers={size}",), size, machines)
        stack.callback(job.processes.kill)
        for machine in machines:
            stack.callback(job.signal_machine, machine, signal.SIGKILL)
        job.start()
        yield job

"""Kills, drains and adds the nodes of a job of faults_worker.py at random moments."""

import json
import os
import random
import signal
import time
from collections import Counter
from contextlib import contextmanager, suppress

from tests.e2e.nodes import LIMIT, NodeJob
from tests.support import ROOT
from tests.support.polling import until
from tests.support.unmodified import PATH

NODES, SIZE = 3, 2
WORKER = ROOT / "tests/nodes/faults_worker.py"


class FaultyJob(NodeJob):
    """Knows the *lives* of its nodes: pairs of a launcher's number and its whole restarts."""

    def __init__(self, folder, kind, reported, preload):
        super().__init__(folder, [WORKER, kind, reported], NODES, SIZE)
        self.steps = []
        self.doomed = set()  # the lives that the test has ended
        self.retired = set()  # the launchers that it has ended
        self.traps = 0
        self._pids = {}  # by life and local rank
        self._last_steps = {}  # by pid
        self._offset = 0
        self._preload = preload

    def add_node(self, *options):
        options += (f"--min-workers={SIZE}", "--max-restarts=1000")
        env = {"LAUNCHER": str(len(self.launchers))}
        if self._preload:
            options += ("--preload=torch._dynamo,torch.distributed.fsdp,gradsum.torch",)
            env["PYTHONPATH"] = PATH
        return self.launch(*options, **env)

    def update(self):
        """Read the new records, and fail if a node has ended that was not told to."""
        with (self.folder / "records.jsonl").open("rb") as file:
            file.seek(self._offset)
            lines = file.read().split(b"\n")[:-1]
        for line in lines:
            self._offset += len(line) + 1
            record = json.loads(line)
            if record["event"] == "trap":
                self.doomed.add(tuple(record["victim"]))
                self.traps += 1
            elif record["event"] == "start":
                life = record["launcher"], record["life"]
                pids = self._pids.setdefault(life, {})
                if record["local_rank"] in pids:  # killed before init_node_group: restarted alone
                    assert life in self.doomed, self.describe()
                    self.doomed.remove(life)
                pids[record["local_rank"]] = record["pid"]
                assert not life[1] or (life[0], life[1] - 1) in self.doomed, self.describe()
            elif record["event"] == "step":
                self.steps.append(record)
                self._last_steps[record["pid"]] = record["step"]
        assert all(self.launchers[n].running for n in self.list_launchers()), self.describe()

    def wait_until(self, find):
        def is_found():
            self.update()
            return find()

        until(is_found, LIMIT, self.describe)
        return find()

    def describe(self):
        shown = [self.coordinator, *self.servers]
        shown += [p for n, p in enumerate(self.launchers) if n not in self.retired]
        return "\n".join(f"--- {process.name}\n{process.tail}" for process in shown)

    def list_launchers(self):
        return [number for number in range(len(self.launchers)) if number not in self.retired]

    def list_started(self):
        """Return the lives that go on, and of which a rank has started."""
        return sorted(k for k in self._pids if k not in self.doomed and k[0] not in self.retired)

    def list_training(self, since=0):
        """Return those of which all ranks have completed step ``since`` or a later one."""
        return [
            life
            for life in self.list_started()
            if sum(self._last_steps.get(p, -1) >= since for p in self._pids[life].values()) == SIZE
        ]

    def wait_for_all(self):
        """Wait until the nodes of all launchers have taken a new step."""
        self.update()
        step = max(self._last_steps.values(), default=0) + 1
        self.wait_until(lambda: len(self.list_training(step)) == len(self.list_launchers()))

    def list_pids(self, life):
        return [pid for _, pid in sorted(self._pids[life].items())]


@contextmanager
def run_faulty_job(folder, kind, reported, preload=False):
    """Start three nodes in a job that has room for four, and goes on with one."""
    job = FaultyJob(folder, kind, reported, preload)
    try:
        job.start(NODES * SIZE, 1, None, f"--min-workers={SIZE}", f"--max-workers={4 * SIZE}")
        for node in range(NODES):
            job.add_node(f"--nnodes={NODES}", f"--node-rank={node}")
        yield job
    finally:
        job.kill()
        for pid in job.find_pids():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


class Faults:
    """Causes faults without waiting for the job to recover, but spares one node that has the state.

    The seed fixes the kinds of faults and the pauses. Their victims also depend on timing.
    """

    def __init__(self, job, seed):
        self.counts = Counter()
        self._job = job
        self._schedule, self._victims = random.Random(seed), random.Random(seed + 1)

    def cause(self, count):
        """Cause ``count`` faults. The first six are of all kinds."""
        kinds = []
        while len(kinds) < count:
            deck = [self._kill_rank] * 2 + [self._kill_in_transfer, self._drain, self._lose_machine]
            self._schedule.shuffle(deck)
            kinds += [*deck, self._join] if kinds else [self._join, *deck]
            kinds += [self._kill_rank, self._kill_in_transfer] * 2
        for kind in kinds[:count]:
            time.sleep(self._schedule.choice((0.02, 0.3, 1.0)) * self._schedule.random())
            spared = self._victims.choice(self._job.wait_until(self._job.list_training))
            print(self.counts.total(), kind.__name__, "spares", spared, flush=True)
            kind(spared)
            self.counts[kind.__name__] += 1

    def _choose_victim(self, spared, list_lives):
        while len(self._job.list_launchers()) < NODES:
            self._job.add_node("--join")
        others = self._job.wait_until(lambda: [life for life in list_lives() if life != spared])
        return self._victims.choice(others)

    def _kill(self, life):
        self._job.doomed.add(life)
        os.kill(self._victims.choice(self._job.list_pids(life)), signal.SIGKILL)

    def _kill_rank(self, spared):
        """Kill a rank that starts, waits to be admitted or trains."""
        self._kill(self._choose_victim(spared, self._job.list_started))

    def _kill_in_transfer(self, spared):
        """Restart a node, and kill a receiver, a sender or a bystander while it gets its state."""
        job, traps = self._job, self._job.traps
        restarted = self._choose_victim(spared, job.list_started)
        job.wait_for_all()
        victim = self._victims.choice([n for n in job.list_launchers() if n != spared[0]])
        trap = [victim, self._victims.randrange(SIZE), 0.02 * self._victims.random()]
        (job.folder / "trap").write_text(json.dumps(trap))
        self._kill(restarted)
        job.wait_until(lambda: job.traps > traps)
        # The sender holds the timer, so the next fault must not come before the victim has died.
        job.wait_until(lambda: victim in dict(job.list_started()))

    def _drain(self, spared):
        """Send SIGTERM to a rank or to its launcher."""
        life = self._choose_victim(spared, self._job.list_training)
        launcher = self._job.launchers[life[0]]
        pid = self._victims.choice([launcher.pid, *self._job.list_pids(life)])
        self._job.retired.add(life[0])
        os.kill(pid, signal.SIGTERM)
        assert launcher.wait(LIMIT) == 128 + signal.SIGTERM, launcher.tail

    def _lose_machine(self, spared):
        """Kill a launcher, and with it its workers and its relay."""
        number, _ = self._choose_victim(spared, self._job.list_started)
        self._job.retired.add(number)
        self._job.launchers[number].kill_group()

    def _join(self, spared):
        if len(self._job.list_launchers()) > NODES:
            self._drain(spared)
        self._job.add_node("--join")

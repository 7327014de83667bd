"""Drives jobs of trainer_worker.py step by step, and compares them with one stock Trainer."""

import json
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.e2e.nodes import LIMIT, run_nodes
from tests.support import forks
from tests.support.launch import run
from tests.support.polling import until

WORKER = Path(__file__).with_name("trainer_worker.py")
OFFLINE = forks.WITH_TRAINER | {"HF_HUB_DISABLE_TELEMETRY": "1"}
EXACT = "step loss eval_loss train_loss grad_norm learning_rate num_tokens num_input_tokens_seen"


class Trainers:
    def __init__(self, job, folder, env):
        self.job, self.folder, self._env, self.step = job, folder, env, 0
        self._drained = 0
        for gate in folder.glob("go*"):
            gate.unlink()

    def release(self, step):
        for number in range(step):
            (self.folder / f"go{number}").touch()

    def train_to(self, step):
        self.release(step)
        self.step = step
        return self.job.wait_for(event="step", step=step)

    def train_while(self, condition):
        """Take steps, ever more slowly, while their records meet a condition."""
        pause = 0.05
        while condition(self.train_to(self.step + 1)):
            time.sleep(pause := min(3.0, 2 * pause))

    def train_until(self, nodes):
        self.train_while(lambda record: record["size"] != nodes * self.job.size)

    def drain(self, node):
        self._drained += 1
        self.job.signal_rank(node * self.job.size, signal.SIGTERM)

    def join(self, nodes=1, **env):
        def has_arrived():
            assert all(launcher.running for launcher in launchers), self.job.describe()
            return count_ready() == wanted

        def count_ready():
            return len({record["pid"] for record in self.job.read(event="ready")})

        wanted = count_ready() + nodes * self.job.size
        launchers = [self.job.launch("--join", **env) for _ in range(nodes)]
        until(has_arrived, LIMIT, self.job.describe)

    def finish(self, failures=0):
        """Let the job end, and return the last records of its ranks, whose weights are equal."""
        self.release(200)
        try:
            codes = [launcher.wait(LIMIT) for launcher in self.job.launchers]
        except subprocess.TimeoutExpired:
            pytest.fail(self.job.describe())
        assert codes.count(128 + signal.SIGTERM) == self._drained, self.job.describe()
        assert len(codes) - codes.count(0) == failures + self._drained, self.job.describe()
        ends = self.job.read(event="end")
        assert all(end["weights"] == ends[0]["weights"] for end in ends)
        return ends

    def train_stock(self, workers, **env):
        records = self.folder / "stock.jsonl"
        env = self._env | env | {"STOCK": str(workers), "NODE_RECORDS": str(records)}
        done = run([sys.executable, *self.job.script], LIMIT, DIRECTORY=str(self.folder), **env)
        assert done.returncode == 0, done.stderr
        return json.loads(records.read_text().splitlines()[-1])


@contextmanager
def run_trainers(folder, words="", nodes=3, size=1, env=None, places=0, **arguments):
    (folder / "records.jsonl").unlink(missing_ok=True)
    script, env = [WORKER, words, json.dumps(arguments)], OFFLINE | (env or {})
    with run_nodes(folder, script, nodes, size, places=places, restarts=0, **env) as job:
        yield Trainers(job, folder, env)


def require_equal(ends, stock, tolerance=1e-5, keys=EXACT):
    assert ends
    error = max(abs(a - b) for a, b in zip(ends[0]["weights"], stock["weights"], strict=True))
    for end in ends:
        for own, other in zip(end["history"], stock["history"], strict=True):
            assert own.keys() == other.keys()
            for key in own.keys() & keys.split():
                assert own[key] == pytest.approx(other[key], abs=tolerance), (key, own, other)
                error = max(error, abs(own[key] - other[key]))
        assert end["loss"] == end["history"][-1]["train_loss"]
    print(f"largest error in {stock['step']} steps: {error:.1e}")
    assert error < tolerance

"""Preempts one, several or all nodes of a job at random, and checks that nothing is lost.

python -m tests.nodes.preemptions --count 100 --kind fsdp --size 2
"""

import argparse
import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from gradsum.proto.transport.ports import find_lasting_port
from tests.e2e.nodes import LIMIT, NodeJob
from tests.support import ROOT

WORKER = ROOT / "tests/nodes/preempted_worker.py"
SAMPLES, PLACES = 240, 3
TARGETS = ("worker", "launcher", "machine")


class PreemptedJob(NodeJob):
    """Runs preempted_worker.py, in one job after another."""

    def __init__(self, folder, script, size, least, grace, **env):
        super().__init__(folder, [WORKER, *script], PLACES, size, **env)
        self.live = []  # numbers of launchers
        self._sizes = f"--min-workers={least * size}", f"--max-workers={PLACES * size}"
        self._grace = grace

    def begin(self, nodes, serve=False):
        """Start a new job, and wait until it trains."""
        self.kill()
        self._started.clear()
        if serve:
            self.address = f"127.0.0.1:{find_lasting_port()}"
        else:
            self.start(nodes * self.size, 1, None, *self._sizes)
        options = ("--serve", *self._sizes) if serve else ()
        for node in range(nodes):
            self.add_node(f"--nnodes={nodes}", f"--node-rank={node}", *options)
        self.wait_for_steps()

    def add_node(self, *options, **env):
        self.live.append(len(self.launchers))
        command = [sys.executable, *self.script]
        options += f"--coordinator={self.address}", f"--nproc-per-node={self.size}"
        words = "launch", f"--grace={self._grace}", *options, "--", *command
        self.launchers.append(self.gradsum(*words, LAUNCHER=str(self.live[-1]), **env))

    def wait_for_steps(self):
        last = max((record["step"] for record in self.read()), default=0)
        for number in self.live:
            self.wait_for(lambda r: r["step"] > last, launcher=number, local=self.size - 1)

    def preempt(self, number, target):
        """Send SIGTERM to one of a node's workers, to its launcher, or to all of its processes."""
        workers = sorted({record["pid"] for record in self.read(launcher=number)})
        launcher = self.launchers[number].pid
        pids = {"worker": workers[-1:], "launcher": [launcher], "machine": [launcher]}[target]
        for parent in (launcher, *workers) if target == "machine" else ():
            with suppress(psutil.NoSuchProcess):  # a forked worker gets it from its stand-in
                pids += [child.pid for child in psutil.Process(parent).children(recursive=True)]
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)

    def wait_for_exit(self, number):
        self.live.remove(number)
        return self.launchers[number].wait(LIMIT)

    def require_drain(self, number):
        assert self.wait_for_exit(number) == 128 + signal.SIGTERM, self.describe()
        log = self.launchers[number].err
        assert "leaving the job as asked" in log and "Traceback" not in log, self.describe()

    def require_no_loss(self):
        """Check that each step has continued the last one's samples, weights and momentum."""
        steps, position, biases = defaultdict(list), 0, {}
        for record in self.read():
            steps[record["step"]].append(record)
        assert sorted(steps) == list(range(len(steps)))
        for step in range(len(steps) - bool(self.live)):
            samples = sorted(sample for record in steps[step] for sample in record["samples"])
            expected = sorted((position + i) % SAMPLES for i in range(len(samples)))
            assert samples == expected, f"step {step}: {samples}\n{self.describe()}"
            position += len(samples)
            assert not step or all(r["bias"][0] == biases[r["local"]] for r in steps[step]), step
            biases = {record["local"]: record["bias"][1] for record in steps[step]}
        return len(steps)

    def describe(self):
        return "\n".join(f"--- {process.name}\n{process.tail}" for process in self._started)


@contextmanager
def run_job(folder, kind="ddp", saving="autosave", *, loaders=0, size=1, least=1, grace=60, **env):
    job = PreemptedJob(folder, (kind, saving, loaders), size, least, grace, **env)
    try:
        yield job
    finally:
        job.kill()
        for pid in job.find_pids():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def run_trial(folder, count, seed=0, kind="ddp", size=1, loaders=1, grace=10):
    """Cause ``count`` preemptions. Return the steps, their kinds, and the longest one's seconds."""
    rng, kinds, longest = random.Random(seed), Counter(), 0.0
    with run_job(folder, kind, loaders=loaders, size=size, grace=grace) as job:
        job.begin(PLACES)
        for _ in range(count):
            extent = rng.choice(["one", "several", "all"])
            for _ in range({"one": 2, "several": 3, "all": 1}[extent] - len(job.live)):
                job.add_node("--join")
            job.wait_for_steps()
            time.sleep(0.3 * rng.random())
            victims = rng.sample(job.live, {"one": 1, "several": 2, "all": len(job.live)}[extent])
            for number in victims:
                job.preempt(number, rng.choice(TARGETS))
                start = time.monotonic()
                time.sleep(rng.choice((0, 0.4)) * rng.random())
            for number in victims:
                job.require_drain(number)
            longest = max(longest, time.monotonic() - start)
            kinds[extent] += 1
            print(kinds.total(), extent, f"{time.monotonic() - start:.1f} s", flush=True)
            if not job.live:
                job.require_no_loss()
                job.begin(rng.randint(1, PLACES))
        job.wait_for_steps()
        return job.require_no_loss(), dict(kinds), longest


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for option, default in {"count": 100, "seed": 0, "size": 1, "loaders": 1, "grace": 10}.items():
        parser.add_argument(f"--{option}", type=int, default=default)
    parser.add_argument("--kind", choices=("ddp", "fsdp"), default="ddp")
    with tempfile.TemporaryDirectory(prefix="preemptions-") as name:
        steps, kinds, longest = run_trial(Path(name), **vars(parser.parse_args()))
    print(f"{steps} steps, none lost or repeated; {kinds}; longest drain {longest:.1f} s")

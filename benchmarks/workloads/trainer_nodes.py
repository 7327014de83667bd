"""A Hugging Face Trainer on nodes of one rank, with or without kills; see failures.py."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Final

from benchmarks.harness.launched import kill_tree
from benchmarks.harness.spec import Traits
from benchmarks.workloads import step_log
from benchmarks.workloads.failures import MASTER_PORT, RESTARTS, SERVICE_PORT, WITHIN, KilledNode

SCRIPT: Final = "benchmarks.workloads.trainer_script"
_OWN_PORT: Final = SERVICE_PORT + 1  # the other contender runs on the same machines


@dataclass
class TrainerNodes(KilledNode):
    """Times a job from its warm-up to its last step.

    The contender is "elastic", or the stock Trainer under "run" (gradsum run) or "torchrun".
    """

    ranks_per_node = 1

    steps: int = 500

    def time_round(self) -> float:
        with ExitStack() as stack:
            self._processes = [self._start(words, stack) for words in self._list_commands()]
            start, self._killed = self._wait_for(self._find_start, "all ranks to warm up"), 0
            due = start + self.period / 2
            while not self._list_ends():  # within the deadline of the round
                if self._processes[-1].poll():
                    raise RuntimeError("the launcher has failed")
                if self._killed < self.kills and time.monotonic() > due:
                    if self.rank == self.spec.workers - 1:
                        self._kill_rank(due)
                    due, self._killed = due + self.period, self._killed + 1
                time.sleep(1)
            time.sleep(1)
        ends = self._list_ends()
        self._digests = [step.digest for step in ends]
        return ends[0].time - start

    def read_details(self) -> dict[str, float]:
        steps = step_log.read_steps(self._run)
        details = {"kills": self._killed, "step_s": step_log.compute_usual_step(steps)}
        if kills := [float(path.read_text()) for path in self._run.glob("kill*")]:
            details["pause_s"] = max(step_log.compute_pause(steps, kill) for kill in kills)
        return details

    def _list_ends(self) -> list[step_log.Step]:
        return [step for step in step_log.read_steps(self._run) if step.digest]

    def _name_coordinator(self) -> str:
        return f"--coordinator={self._first}:{_OWN_PORT}"

    def _list_commands(self) -> Iterator[list[str]]:
        script = ["-m", SCRIPT, self.contender, str(self._run), str(self.batch), str(self.steps)]
        options = [f"--nnodes={self.spec.workers}", "--nproc-per-node=1", RESTARTS]
        if self.contender == "elastic":
            options += [self._name_coordinator(), f"--node-rank={self.rank}"]
            options += ["--serve", "--min-workers=1"]
            options += ["--preload=peft,transformers.trainer,gradsum.torch"] * self.preload
            yield ["-m", "gradsum", "launch", *options, "--", sys.executable, *script]
            return
        options += ["--rdzv-backend=c10d", f"--rdzv-endpoint={self._first}:{MASTER_PORT}"]
        options += [f"--local-addr={self._address}", f"--rdzv-conf=is_host={int(self.rank == 0)}"]
        launcher = ["gradsum", "run"] if self.contender == "run" else ["torch.distributed.run"]
        yield ["-m", *launcher, *options, *script]


@dataclass
class TrainerSteps(TrainerNodes):
    """Times a step of one lasting job, so that the contenders can alternate within seconds."""

    traits = Traits(warmup_rounds=1, takes_mean=True, deadline=2 * WITHIN)

    steps: int = 11  # of a round; the first one is not timed

    def prepare_round(self) -> None:
        if not hasattr(self, "_processes"):
            super().prepare_round()
            (self._run / "paced").touch()
            stack = ExitStack()  # never closed: the launcher ends with this process
            self._processes = [self._start(words, stack) for words in self._list_commands()]
            self._killed = self._rounds = 0

    def time_round(self) -> float:
        (self._run / f"go{self._rounds}").touch()
        self._rounds += 1
        self._wait_for(lambda: len(self._list_ends()) == self._rounds * self._ranks, "a round")
        self._digests = [step.digest for step in self._list_ends()[-self._ranks :]]
        times = [step.time for step in step_log.read_steps(self._run) if step.rank == 0]
        return (times[-1] - times[-self.steps]) / (self.steps - 1)


@dataclass
class LostMachine(TrainerNodes):
    """Times the pause of the others after the silent loss of a machine, under ``--failover``."""

    victim = -1  # the index of that machine

    steps: int = 25

    def time_round(self) -> float:
        with ExitStack() as stack:
            self._processes = [self._start(words, stack) for words in self._list_commands()]
            self._wait_for(self._find_start, "all ranks to warm up")
            if self.rank == self.victim % self.spec.workers:
                _set_link("down")
                stack.callback(_set_link, "up")
                (self._run / "lost").write_text(str(time.monotonic()))
                kill_tree(self._processes.pop())
            self._wait_for(lambda: len(self._list_ends()) == self._ranks - 1, "the last step")
        self._digests = [step.digest for step in self._list_ends()]
        lost = float((self._run / "lost").read_text())
        return self._compute_pause(step_log.read_steps(self._run), lost)

    def _compute_pause(self, steps: list[step_log.Step], lost: float) -> float:
        if len({step.pid for step in steps}) > self._ranks:
            raise RuntimeError("a machine that was not lost has restarted its rank")
        return step_log.compute_pause(steps, lost)

    def read_details(self) -> dict[str, float]:
        return {"step_s": step_log.compute_usual_step(step_log.read_steps(self._run))}

    def _name_coordinator(self) -> str:
        files = (self.folder / f"address{rank}" for rank in range(self.spec.workers))
        return "--failover=" + ",".join(f"{file.read_text()}:{SERVICE_PORT}" for file in files)


@dataclass
class LostCoordinator(LostMachine):
    """Loses the first machine, so that the others restart under the next coordinator."""

    victim = 0

    def _compute_pause(self, steps: list[step_log.Step], lost: float) -> float:
        old_pids = {step.pid for step in steps if step.time < lost}
        last = max(step.number for step in steps if step.pid in old_pids)
        resumed = next(step for step in steps if step.pid not in old_pids)
        self._repeated = last + 1 - resumed.number
        return resumed.time - lost

    def read_details(self) -> dict[str, float]:
        return {"repeated_steps": self._repeated}


def _set_link(state: str) -> None:
    subprocess.run(["ip", "link", "set", "eth0", state], check=True, timeout=WITHIN)

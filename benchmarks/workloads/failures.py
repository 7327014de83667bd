"""Nodes of two ranks train under their real launchers, while one rank is killed again and again.

A rank of this workload stands for a machine, and only starts and kills processes there. Each round
is a new job. gradsum has a server on each machine, so no contender has more machines or links than
another. The first machine also has the coordinator, the lighthouse or the rendezvous. The victim is
always on the last one.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Final

import psutil

from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads import node_training, step_log
from benchmarks.workloads.machines import name_machine, start_python
from benchmarks.workloads.node_training import FINISH, RANKS_PER_NODE
from gradsum.deploy.plan.estimator.rates import GOODPUT
from gradsum.deploy.service.preload import PROCESS_NAME

WITHIN: Final = 150.0  # seconds for all nodes to start, or to return after the last kill
RESTARTS: Final = "--max-restarts=1000"
PRELOAD: Final = "--preload=torch._dynamo,gradsum.torch"
SERVICE_PORT: Final = 7700  # each machine has its own network namespace
MASTER_PORT: Final = 29500

# A dead group is dropped after five of its heartbeats (default: 50), and nobody waits for a
# slow one for longer than two steps (documented: 10 s). With less, a group may never rejoin.
LIGHTHOUSE: Final = """
import signal, sys
from torchft.coordination import LighthouseServer
server = LighthouseServer(
    sys.argv[1], int(sys.argv[2]), join_timeout_ms=1000,
    quorum_tick_ms=20, heartbeat_timeout_ms=500
)
signal.pause()
"""


@dataclass
class KilledNode(Workload):
    """Times the samples of one step of all ranks, with all pauses and without lost work."""

    traits = Traits(warmup_rounds=0, deadline=4 * WITHIN)
    ranks_per_node = RANKS_PER_NODE

    contender: str = "elastic"  # see node_training.CONTENDERS
    kills: int = 0  # one at the start of each period
    period: float = 15.0  # seconds; without kills, one period is measured
    warmup: int = 6  # steps of all ranks before that
    batch: int = 8  # sequences of each rank in a step
    frozen_bytes: int = 0  # of further weights, which a new node must receive
    preload: bool = False  # of gradsum's launcher

    def set_up(self) -> None:
        self._address = name_machine(self.spec)
        (self.folder / f"address{self.rank}").write_text(self._address)
        self._ranks = self.ranks_per_node * self.spec.workers

    def prepare_round(self) -> None:
        self._run = self.folder / f"round{self.round}"
        self._run.mkdir(exist_ok=True)
        self._first = (self.folder / "address0").read_text()

    def time_round(self) -> float:
        with ExitStack() as stack:
            self._processes = [self._start(words, stack) for words in self._list_commands()]
            start = self._wait_for(self._find_start, "all ranks to warm up") + 0.5
            end = start + self.period * max(1, self.kills)
            if self.rank == self.spec.workers - 1:
                for number in range(self.kills):
                    self._kill_rank(start + number * self.period)
            time.sleep(max(0.0, end - time.monotonic()))
            (self._run / FINISH).touch()
            self._digests = self._wait_for(self._find_digests, "a step of all ranks")
        self._steps = step_log.read_steps(self._run)
        survivors = {step.pid for step in self._steps if step.rank < self._ranks - RANKS_PER_NODE}
        if self.contender != "torchrun" and len(survivors) > self._ranks - RANKS_PER_NODE:
            raise RuntimeError("a node that was not killed has failed too")
        self._rates = step_log.compute_rates(self._steps, start, end)
        return self._ranks * self.batch / self._rates[0]

    def check_round(self) -> int:
        return len(set(self._digests)) - 1

    def read_details(self) -> dict[str, float]:
        details = dict(zip(("samples_per_s", "steps_per_s"), self._rates, strict=True))
        details["step_s"] = step_log.compute_usual_step(self._steps)
        if self.kills:
            kills = [float(path.read_text()) for path in self._run.glob("kill*")]
            pauses = step_log.list_join_pauses(self._steps, self._ranks - 1)
            delays = [step_log.compute_kill_delay(self._steps, kill) for kill in kills]
            details |= {"kill_delay_s": max(delays), "joins": len(pauses)}
            details["join_pause_s"] = median(pauses)
        if self.frozen_bytes:
            nbytes = node_training.Gpt2(self.frozen_bytes).count_state_bytes()
            details["transfer_s"] = nbytes / (self.spec.mbit * 1e6 / 8 * GOODPUT)
        return details

    def _list_commands(self) -> Iterator[list[str]]:
        """Yield the arguments of Python for this machine's processes, the launcher last."""
        nodes, service = self.spec.workers, f"{self._first}:{SERVICE_PORT}"
        script = ["-m", node_training.__name__, self.contender, str(self._run), str(self.rank)]
        script += [str(self.batch), str(self.frozen_bytes)]
        size = f"--nproc-per-node={RANKS_PER_NODE}"
        torchrun = ["-m", "torch.distributed.run", size, RESTARTS, "--monitor-interval=0.05"]
        torchrun += ["--rdzv-backend=c10d", f"--local-addr={self._address}"]
        if self.contender == "torchrun":
            torchrun += [f"--nnodes={nodes}", f"--rdzv-endpoint={service}"]
            yield [*torchrun, f"--rdzv-conf=is_host={int(self.rank == 0)}", *script]
        elif self.contender == "torchft":
            if self.rank == 0:
                yield ["-c", LIGHTHOUSE, service, str(nodes - 1)]
            torchrun += ["--nnodes=1", f"--rdzv-endpoint={self._address}:{MASTER_PORT}"]
            yield [*torchrun, "--rdzv-conf=is_host=1", *script]
        else:
            elastic = [f"--min-workers={RANKS_PER_NODE}"] * (self.contender == "elastic")
            if self.rank == 0:
                sizes = [f"--workers={self._ranks}", f"--servers={nodes}", *elastic]
                yield ["-m", "gradsum", "coordinator", f"--bind={service}", *sizes]
            yield ["-m", "gradsum", "server", "--shards=1", f"--bind={self._address}"]
            launch = ["-m", "gradsum", "launch", size, f"--nnodes={nodes}"]
            launch += [*elastic, RESTARTS] if elastic else [f"--master-addr={self._first}"]
            launch += [PRELOAD] * self.preload
            yield [*launch, f"--node-rank={self.rank}", "--", sys.executable, *script]

    def _start(self, words: list[str], stack: ExitStack) -> subprocess.Popen[bytes]:
        service = f"{self._first}:{SERVICE_PORT}"
        env = {"GRADSUM_COORDINATOR": service, "TORCHFT_LIGHTHOUSE": f"http://{service}"}
        env["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"  # else a restart reads stale addresses
        env["STATE_DIRECTORY"] = str(self._run)  # for the journal of this round's coordinator
        return start_python(words, env | {"TMPDIR": str(self.folder)}, stack)

    def _find_start(self) -> float | None:
        """Return when the last rank completed its warm-up, which all machines compute alike."""
        steps = step_log.read_steps(self._run)
        times = [[s.time for s in steps if s.rank == rank] for rank in range(self._ranks)]
        if any(len(own) < self.warmup for own in times):
            return None
        return max(own[self.warmup - 1] for own in times)

    def _find_digests(self) -> list[str]:
        return step_log.find_common_digests(step_log.read_steps(self._run), self._ranks)

    def _kill_rank(self, due: float) -> None:
        time.sleep(max(0.0, due - time.monotonic()))
        self._wait_for(self._find_victim, "the launcher to restart its ranks").kill()
        Path(self._run, f"kill{due}").write_text(str(time.monotonic()))

    def _find_victim(self) -> psutil.Process | None:
        for child in psutil.Process(self._processes[-1].pid).children():
            with suppress(psutil.NoSuchProcess):
                is_last = child.environ().get("LOCAL_RANK") == str(self.ranks_per_node - 1)
                if is_last and child.name() != PROCESS_NAME:
                    return child
        return None

    def _wait_for[T](self, find: Callable[[], T | None], what: str) -> T:
        deadline = time.monotonic() + WITHIN
        while True:
            exited = [process.args for process in self._processes if process.poll() is not None]
            if result := find():
                return result
            if exited:
                raise RuntimeError(f"waited for {what}, but {exited[0]!r} has exited")
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited {WITHIN:g} s for {what}")
            time.sleep(0.2)

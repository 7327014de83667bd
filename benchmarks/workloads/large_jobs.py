"""What the events of a job with many large machines cost its coordinator."""

from __future__ import annotations

import gc
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from benchmarks.cluster.events import KINDS, Cluster, Kind, choose_terms
from benchmarks.cluster.messages import LAYERS
from benchmarks.cluster.networks import Network, SimulatedNetwork, SocketNetwork
from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload


@dataclass
class LargeJobs(Workload):
    """Runs a job of each kind. A round's time is the coordinator's CPU time in its worst event."""

    traits = Traits(warmup_rounds=0, deadline=900.0)

    machines: int = 4
    uses_sockets: bool = False
    kinds: tuple[Kind, ...] = KINDS
    layers: int = LAYERS
    quiet: float = 10.0

    def set_up(self) -> None:
        gc.freeze()  # a real coordinator's collections do not visit torch

    def time_round(self) -> float:
        self._worst: dict[str, float] = {}
        for kind in self.kinds:
            with ExitStack() as stack:
                self._measure_job(kind, self._connect(stack, kind))
        return max(value for name, value in self._worst.items() if name.endswith("_s"))

    def _connect(self, stack: ExitStack, kind: Kind) -> Network:
        terms = choose_terms(kind, self.machines)
        if self.uses_sockets:
            return SocketNetwork(stack, terms, Path(tempfile.mkdtemp(dir=self.folder)))
        return SimulatedNetwork(stack, terms)

    def _measure_job(self, kind: Kind, network: Network) -> None:
        cluster = Cluster(network, kind, self.machines, self.layers, self.quiet)
        for event, cost in cluster.measure_events():
            self._record(f"{event}_mb", cost.nbytes / 1e6)
            self._record(f"{event}_plans", cost.plans)
            if event == "steady":
                self._record("cores", cost.cpu_seconds / cost.seconds)
            else:
                self._record(f"{event}_s", cost.cpu_seconds)
                self._record(f"{kind}_{event}_s", cost.cpu_seconds)
            if event in ("status", "join"):
                self._record("memory_mb", network.read_memory() / 1e6)

    def _record(self, name: str, value: float) -> None:
        self._worst[name] = max(value, self._worst.get(name, 0.0))

    def check_round(self) -> int:
        return 0  # the stand-ins raise

    def read_summary(self) -> dict[str, float]:
        return self._worst

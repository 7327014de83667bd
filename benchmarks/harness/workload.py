"""The interface between the driver and the work of one rank."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar, Final

import torch
import torch.distributed as dist

from benchmarks.harness.spec import Spec, Traits
from gradsum.deploy.inspect.status import fetch_status
from gradsum.worker.public import api
from gradsum.worker.session.global_session import default

_TIMEOUT: Final = timedelta(seconds=120)  # for the collectives of a process group


@dataclass
class Workload(ABC):
    """The phases of a job. The driver waits for all ranks after each of them.

    The fields of a subclass are its options, which ``Spec.with_options`` sets.
    """

    traits: ClassVar[Traits] = Traits()

    spec: Spec
    rank: int
    folder: Path  # shared by the job's ranks
    nbytes: int = field(default=0, init=False)  # that this rank contributes to a round, if known
    round: int = field(default=0, init=False)  # counted from 1, including the warm-up

    def prepare_process(self) -> None:  # noqa: B027
        """Change this process before it joins the job. Called only for its first workload."""

    def set_up(self) -> None:  # noqa: B027
        """Create what all rounds use. No other job is active meanwhile."""

    def end_warm_up(self) -> None:  # noqa: B027
        """Stop taking shortcuts, since the next rounds count. Called only on CUDA."""

    def prepare_round(self) -> None:  # noqa: B027
        """Create the inputs."""

    @abstractmethod
    def time_round(self) -> float:
        """Run the round and return its seconds. The slowest rank's count."""

    @abstractmethod
    def check_round(self) -> int:
        """Return the number of wrong elements."""

    def read_details(self) -> dict[str, float]:
        """Return further measurements of the last round. Called only on rank 0."""
        return {}

    def read_summary(self) -> dict[str, Any]:
        """Return measurements of the whole job. Only one rank may report what is no number."""
        return {}

    def read_result(self) -> list[float]:
        """Return numbers that must agree among all ranks of all jobs that return any."""
        return []

    def tear_down(self) -> None:  # noqa: B027
        """Free the GPU's memory for the next job. This is the last call, and only on real GPUs."""

    def read_status(self) -> dict[str, Any]:
        """Return the status of gradsum's coordinator."""
        return fetch_status(default.get().session.settings, 30.0)

    def gather_values(self, value: float) -> list[float]:
        """Return the value of each rank. All ranks must call this."""
        values = torch.zeros(self.spec.workers, dtype=torch.float64)
        values[self.rank] = value
        if self.spec.system == "gradsum":
            api.push_pull_inplace(values, average=False, name="gathered")
        elif self.spec.system == "gloo":
            dist.all_reduce(values)
        return values.tolist()

    def count_unequal_replicas(self, model: torch.nn.Module) -> int:
        """Count the ranks whose weights differ from this one's. All ranks must call this."""
        total = sum(float(weight.detach().double().sum()) for weight in model.parameters())
        return sum(other != total for other in self.gather_values(total))

    def start(self) -> int:
        """Set up the workload and return its ``nbytes``."""
        self.set_up()
        return self.nbytes

    def begin_round(self) -> None:
        """Count a round and prepare it."""
        self.round += 1
        self.prepare_round()


def create_workload(spec: Spec, rank: int, folder: Path) -> Workload:
    """Create this rank's workload, without setting it up."""
    torch.set_num_threads(1)
    module, name = spec.workload.split(".")
    kind: type[Workload] = getattr(import_module(f"benchmarks.workloads.{module}"), name)
    return kind(spec, rank, folder, **dict(spec.options))


def join_job(spec: Spec, rank: int, folder: Path) -> None:
    """Connect to the other processes of the job."""
    if spec.uses_cuda:
        device = torch.device("cuda", rank % spec.per_machine)
        torch.cuda.set_device(device)
        if spec.process_group:
            dist.init_process_group("nccl", device_id=device)
        return
    if spec.launched:  # as in an unedited script, whose backend the launcher replaces
        dist.init_process_group("gloo")
        return
    if spec.system == "gradsum":
        api.init()
    if spec.system == "gloo" or spec.front_end in ("attach", "backend"):
        backend = "gradsum" if spec.front_end == "backend" else "gloo"
        dist.init_process_group(backend, (folder / "store").as_uri(), _TIMEOUT, spec.workers, rank)


def read_peak_memory(process: int | str = "self") -> int:
    """Return the peak resident bytes of a process."""
    status = Path(f"/proc/{process}/status").read_text(encoding="utf-8")
    return 1024 * int(status.partition("VmHWM:")[2].split()[0])

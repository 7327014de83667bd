"""Describes a job that is timed in turns with others."""

from __future__ import annotations

from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[2]

FrontEnd = Literal["optimizer", "cross_barrier", "attach", "backend"]


class Tcp(NamedTuple):
    """How the hosts of a lab send. A packet that would wait longer in the queue is dropped."""

    congestion_control: str = "cubic"
    send_queue_ms: int = 50
    small_buffers: bool = True  # otherwise those of the kernel


USUAL_TCP: Final = Tcp()


class Network(NamedTuple):
    """How a lab differs from equal, lossless links to one switch."""

    rates: tuple[tuple[str, float], ...] = ()  # Mbit/s of the nodes that have their own rate
    loss: float = 0.0  # the fraction of arriving packets that each node drops
    sites: int = 0  # among which the workers' machines are divided in order
    site_mbit: float = 0.0  # rate of each site's link to the others
    site_round_trip: float = 0.0  # milliseconds between two sites
    burst: int = 0  # bytes that a node's idle link passes at once; 0 follows from the rate
    switch_burst: int = 0  # the same for the switch's end of that link


EQUAL_LINKS: Final = Network()


@dataclass(frozen=True, slots=True)
class Spec:
    """A job to benchmark: the system under test, its workload, its machines and their links.

    The systems are gradsum's service, a process group over ``gloo``, the bare sum of
    workloads/floor.py, and ``local`` ranks that do not communicate. ``nccl`` needs CUDA.
    """

    nbytes: int = 0  # of one rank's tensors; a real model has its own size
    system: Literal["gradsum", "gloo", "nccl", "floor", "local"] = "gradsum"
    workload: str = "sums.Sum"  # a class in benchmarks/workloads/
    options: tuple[tuple[str, Any], ...] = ()  # its fields
    needs: tuple[str, ...] = ()  # optional packages that it imports
    front_end: FrontEnd = "optimizer"
    compression: str = "none"
    keys: bool = False
    slice_bytes: int = 0  # 0 is automatic
    settings: tuple[tuple[str, str], ...] = ()  # GRADSUM_ variables without the prefix
    variables: tuple[tuple[str, str], ...] = ()  # others, such as NCCL's
    tree: Path = ROOT  # the checkout whose gradsum runs

    workers: int = 2
    per_machine: int = 1  # workers
    servers: int = 1  # on machines of their own
    table_servers: int = 0  # the n-th shares the machine of the n-th server
    tables_colocated: bool = False  # whether it shares the n-th workers' machine instead
    colocated: bool = False  # whether each workers' machine also has a server
    relays: bool = False  # whether it has a relay; needs shaped links
    tenants: tuple[tuple[str, int], ...] = ()  # names and sizes of jobs that share the workers
    coordinator_flags: tuple[str, ...] = ()
    launched: bool = False  # whether ``gradsum run`` starts the ranks and the service; needs a lab
    fake_cuda: bool = False  # whether each rank has an emulated GPU; needs ``launched``
    gpu: bool = False  # whether each machine has a real GPU and cores of its own; the same
    process_group: bool = True  # whether ranks with GPUs create one

    mbit: float = 0.0  # rate of the shaped links, which may be infinite; 0 is loopback
    timed_mbit: float = 0.0  # a lower rate for the rounds after the warm-up; needs ``fake_cuda``
    latency: float = 0.0  # milliseconds that each of them adds in each direction
    tcp: Tcp = USUAL_TCP
    network: Network = EQUAL_LINKS
    delay: float = 0.0  # seconds to a server, through a proxy on loopback that also sets the rate

    reserves_core: bool = False  # whether one core is kept free for rank 0's training thread
    io_threads: bool = False  # whether ZeroMQ's threads are also measured separately
    forked: bool = True  # ranks start faster, but their memory depends on what was preloaded

    def with_options(self, **options: Any) -> Spec:
        """Return a copy with other options of the workload."""
        return replace(self, options=tuple(sorted((dict(self.options) | options).items())))

    def with_settings(self, **settings: str) -> Spec:
        """Return a copy with more settings."""
        return replace(self, settings=(*self.settings, *settings.items()))

    def with_keys(self) -> Spec:
        """Return a copy whose connections are authenticated and encrypted."""
        return replace(self, keys=True)

    def with_gloo(self) -> Spec:
        """Return the job in which Gloo does the same work, without the options of gradsum."""
        plain = replace(self, keys=False, compression="none", settings=(), front_end="optimizer")
        alone = replace(plain, servers=0, table_servers=0, colocated=False, relays=False)
        return replace(alone, system="gloo", launched=False)

    def with_nccl(self) -> Spec:
        """Return the job in which torchrun and NCCL do the same work."""
        return replace(self.with_gloo(), system="nccl", launched=True, process_group=True)

    def find_missing_packages(self) -> list[str]:
        """Return the packages that the job needs and that are not installed."""
        needs = ("fake_cuda", *self.needs) if self.fake_cuda else self.needs
        return [name for name in needs if find_spec(name) is None]

    @property
    def uses_cuda(self) -> bool:
        """Whether the ranks have GPUs, real or emulated."""
        return self.gpu or self.fake_cuda

    @property
    def machines(self) -> int:
        """The number of machines with workers."""
        return self.workers // self.per_machine

    @property
    def nodes(self) -> list[str]:
        """The names of all machines."""
        others = range(max(self.servers, 0 if self.tables_colocated else self.table_servers))
        return [f"w{n}" for n in range(self.machines)] + [f"c{n}" for n in others]

    @property
    def site_numbers(self) -> dict[str, int]:
        """The site of each machine with workers, if there are sites."""
        sites = self.network.sites
        return {f"w{n}": n * sites // self.machines for n in range(self.machines) if sites}

    @property
    def needs_lab(self) -> bool:
        """Whether the job runs in network namespaces."""
        return bool(self.mbit) and not self.delay

    @property
    def wire_copies(self) -> int:
        """Bytes that all processes send in a round, per byte of one rank's tensors."""
        return 2 * (self.workers - 1 if self.system == "gloo" else self.workers)


class Traits(NamedTuple):
    """How a workload must be timed and compared.

    By default short rounds are repeated within a turn, and the warm-up lasts until the slice size
    has settled. With ``warmup_rounds`` a turn is one round, so all jobs take the same steps.
    """

    warmup_rounds: int | None = None
    warmup_turns: int = 2  # if rounds are short
    awaits_slice_size: bool = True
    takes_mean: bool = False  # of the rounds, since their median would hide slow steps
    tolerance: float = 0.0  # the absolute one of ``read_result``; 0 allows for rounding only
    deadline: float = 180.0  # seconds for a round
    repeats_nccl: bool = False  # whether NCCL is timed in every turn, and not only in the last

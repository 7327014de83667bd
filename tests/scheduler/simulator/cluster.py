"""Clusters: the machines of a simulated job, and how a large cluster is reduced to a small one.

Up to EXACT workers every machine is simulated. In larger clusters one machine stands for a group of
equal ones: a frame of c times the slice, from a group of c workers to a group of c servers, takes
as long as c slices from each worker to c servers in turn, and loads every link the same.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import partial
from typing import Final

from gradsum.deploy.plan.estimator.link_bytes import Encoding, Ratios
from gradsum.errors import ConfigError
from gradsum.scheduler.tuning.slice_size import BUSY, LOCAL, compute_slice_size, round_slice_size
from tests.scheduler.simulator.closed_form import shares
from tests.scheduler.simulator.costs import Processors
from tests.scheduler.simulator.ratios import PLAIN, UNCONDENSED, average_ratios, compute_ratios

EXACT: Final = 16  # workers up to which every machine is simulated

ADDS: Final = 5e9
"""Bytes/s of float32 numbers that one core adds to a sum: numpy on a Xeon with 2 GHz, with slices
that are not in its cache."""


@dataclass(frozen=True, slots=True)
class Group:
    """A group of ``count`` identical simulated machines with links of ``rate`` bytes/s.

    Each sums the fraction ``part`` of all bytes.
    """

    rate: float
    count: float
    part: float


@dataclass(frozen=True, slots=True)
class Cluster:
    """The hardware of a simulated job. Each worker machine also runs a co-located server.

    Attributes:
        workers: Link rate of each worker machine, in bytes/s.
        servers: Link rate of each CPU server, in bytes/s.
        latency: One-way latency between machines, in seconds.
        frame: CPU seconds to send or receive one frame.
        per_machine: Number of workers on each worker machine.
        relays: Whether a relay sums each machine's workers before pushing to the servers.
        processors: Detailed CPU costs, which override ``frame``.
        encoding: How payloads shrink between machines.
        sums_first: Whether a machine's GPUs sum first, in place of a relay. Each worker then pushes
            its part of that sum, and the model's profile must have the size of one part.
    """

    workers: tuple[float, ...]
    servers: tuple[float, ...] = ()
    latency: float = 0.0
    frame: float = 0.0
    per_machine: int = 1
    relays: bool = True
    processors: Processors | None = None
    encoding: Encoding = UNCONDENSED
    sums_first: bool = False

    @classmethod
    def equal(
        cls,
        workers: int,
        servers: int,
        rate: float,
        *,
        latency: float = 0.0,
        frame: float = 0.0,
        per_machine: int = 1,
        relays: bool = True,
        processors: Processors | None = None,
        encoding: Encoding = UNCONDENSED,
    ) -> Cluster:
        """Return a simulated cluster in which all links have the same rate, in bytes/s."""
        links = (rate,) * workers, (rate,) * servers
        return cls(*links, latency, frame, per_machine, relays, processors, encoding)

    @property
    def cpu(self) -> Processors:
        """The CPU cost model of the simulation."""
        given = self.processors or Processors.per_frame(self.frame)
        return given.include_condensing(self.ratios, self.senders)

    @property
    def senders(self) -> int:
        """The number of workers or relays that push to the servers."""
        return len(self.workers) * (1 if self.relayed else self.per_machine)

    @property
    def ratios(self) -> Ratios:
        """How pushes and sums shrink between machines. A relay's push is itself a sum."""
        if len(self.workers) + len(self.servers) == 1:  # everything is in shared memory
            return PLAIN
        ranks = len(self.workers) * self.per_machine
        pushed = self.per_machine if self.sums_first or self.relayed else 1
        return compute_ratios(self.encoding, ranks, pushed)

    @property
    def alone(self) -> bool:
        """Whether all simulated workers share one machine, whose server sums without a relay."""
        return self.per_machine > 1 and len(self.workers) + len(self.servers) == 1

    @property
    def relayed(self) -> bool:
        """Whether each simulated machine sums its workers' gradients locally, in a relay."""
        return self.relays and self.per_machine > 1 and not (self.alone or self.sums_first)

    def slice_bytes(self, nbytes: int) -> int:
        """Return the slice size in bytes that gradsum would choose on this simulated cluster.

        ``nbytes`` is the total size of the gradients.
        """
        if self.alone:
            return LOCAL
        copies = 1 if self.relayed else self.per_machine
        rate, ratio = min(self.workers) / copies, self.ratios.push
        servers = sum(part > 0 for parts in shares(self.workers, self.servers) for part in parts)
        choose = partial(
            compute_slice_size, senders=self.senders, nbytes=nbytes, servers=servers, ratio=ratio
        )
        size = choose(rate)
        load = self._estimate_load(rate, round_slice_size(size) * average_ratios(self.ratios))
        if load >= BUSY:
            size = choose(rate / max(load, 1), busy=True)
        return round_slice_size(size)

    def _estimate_load(self, rate: float, size: float) -> float:
        """Estimate the simulated CPU load: cores needed to saturate the links per available
        core.
        """
        cpu = self.cpu
        needs = [role.total.cores(rate, size) for role in (cpu.worker, cpu.server)]
        needed = sum(needs) * len(self.workers) if cpu.shared else max(needs)
        return needed / (cpu.cores or math.inf)

    @property
    def scale(self) -> float:
        """The number of real worker machines that one simulated machine represents."""
        return max(len(self.workers) / EXACT, 1.0)

    def groups(self) -> tuple[list[Group], list[Group]]:
        """Return the groups of worker machines and of CPU servers to simulate.

        Raises:
            ConfigError: If there are more than EXACT workers and the link rates differ.
        """
        own, extra = shares(self.workers, self.servers)
        if self.scale > 1 and len({*self.workers, *self.servers}) > 1:
            raise ConfigError(
                f"simulations of more than {EXACT} workers need equal links",
                hint="use one rate for all links, or simulate fewer workers",
            )
        return self._grouped(self.workers, own), self._grouped(self.servers, extra)

    def _grouped(self, rates: tuple[float, ...], parts: tuple[float, ...]) -> list[Group]:
        if self.scale == 1 or not rates:
            return [Group(rate, 1, part) for rate, part in zip(rates, parts, strict=True)]
        groups = math.ceil(len(rates) / self.scale)
        return [Group(rates[0], len(rates) / groups, parts[0])] * groups

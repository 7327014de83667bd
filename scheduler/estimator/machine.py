"""Models the rate that one machine of several GPUs can sustain, and what limits it.

All machines are alike, and each runs servers. Every resource needs some seconds for each byte of
the gradients, and the one that needs most sets the rate.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from gradsum.scheduler.estimator.cluster import ADDS
from gradsum.scheduler.estimator.costs import Cost, Processors
from gradsum.scheduler.estimator.link_bytes import Ratios
from gradsum.scheduler.transfer.slice_size import (
    BUSY,
    SATURATED,
    START,
    compute_slice_size,
    is_similar,
    round_slice_size,
)

BUS: Final = 12.5e9
"""Bytes/s between one GPU and the host, each way: two GPUs share 16 lanes of PCIe 4."""

LINK: Final = "link"
PCIE: Final = "bus"
WORKERS: Final = "workers' threads"
RELAYS: Final = "relay's threads"
SERVERS: Final = "servers' threads"
CORES: Final = "cores"
RESOURCES: Final = (LINK, PCIE, WORKERS, RELAYS, SERVERS, CORES)

_MAX_CHANGES: Final = 16  # of the slice size, which settles after a few


@dataclass(frozen=True, slots=True)
class Sustained:
    """What a machine sustains, in bytes per second.

    Attributes:
        relayed: Whether a relay sums the machine's workers. Otherwise their GPUs do.
        rate: The payload on its link, in each direction.
        gradient_rate: The gradients that it sums.
        limit: The resource that sets both rates.
        ceilings: The ``rate`` that each resource would allow.
        slice_bytes: The size at which the slices settle.
        servers: The server processes on the machine; a relay has as many shards.
        cores: The cores that all of gradsum's threads use.
        ratios: How pushes and sums shrink.
    """

    relayed: bool
    rate: float
    gradient_rate: float
    limit: str
    ceilings: dict[str, float]
    slice_bytes: int
    servers: int
    cores: float
    ratios: Ratios


@dataclass(frozen=True, slots=True)
class MachineModel:
    """One of at least two ``machines``, each with ``workers`` and ``servers``.

    Attributes:
        rate: The bytes/s of its link.
        nbytes: The size of the gradients.
        network: The CPU costs between machines, and the cores for gradsum.
        local: The CPU costs in shared memory, where nothing is encrypted.
        ratios: How pushes and sums shrink.
        relayed: Whether a relay sums the workers. Otherwise each sends its part of the GPUs' sum.
        payload_threads: Of each process. They share its work for each byte, while it waits.
    """

    machines: int
    workers: int
    servers: int
    rate: float
    nbytes: int
    network: Processors
    local: Processors
    ratios: Ratios
    relayed: bool
    payload_threads: int = 0

    @property
    def senders(self) -> int:
        """The processes of the machine that push to the servers."""
        return self.servers if self.relayed else self.workers

    def sustain(self) -> Sustained:
        """Return the steady state, in which the coordinator's rules keep the slice size."""
        found, busy, busy_thread = self.evaluate(START), False, False
        for _ in range(_MAX_CHANGES):
            use = {name: found.rate / ceiling for name, ceiling in found.ceilings.items()}
            busy |= use.get(CORES, 0.0) >= BUSY
            busy_thread |= any(use.get(it, 0.0) >= SATURATED for it in (WORKERS, RELAYS, SERVERS))
            link = found.gradient_rate * self.ratios.push
            size = compute_slice_size(
                link / self.senders,
                self.machines * self.senders,
                self.nbytes,
                servers=self.machines * self.servers,
                link=link,
                busy=busy,
                busy_thread=busy_thread,
                ratio=self.ratios.push,
            )
            if is_similar(size, found.slice_bytes) or (busy_thread and size < found.slice_bytes):
                break
            found = self.evaluate(round_slice_size(size))
        return found

    def evaluate(self, size: int) -> Sustained:
        """Return what the machine sustains with slices of ``size`` bytes."""
        threads, cpu = self._count_cpu_seconds(size)
        on_link = self._remote * sum(self.ratios)  # the workers' pushes and the servers' sums
        seconds = {LINK: on_link / self.rate, PCIE: 1 / BUS / (1 if self.relayed else self.workers)}
        seconds |= threads
        if self.payload_threads:
            for name, per_byte in self._count_cpu_seconds(math.inf)[0].items():
                seconds[name] -= per_byte * (1 - 1 / self.payload_threads)
        if self.network.cores:
            seconds[CORES] = cpu / self.network.cores
        limit = max(seconds, key=seconds.__getitem__)
        ceilings = {name: on_link / each for name, each in seconds.items() if each}
        return Sustained(
            relayed=self.relayed,
            rate=ceilings[limit],
            gradient_rate=1 / seconds[limit],
            limit=limit,
            ceilings=ceilings,
            slice_bytes=size,
            servers=self.servers,
            cores=cpu / seconds[limit],
            ratios=self.ratios,
        )

    @property
    def _remote(self) -> float:
        """The fraction of the gradients that other machines sum."""
        return 1 - 1 / self.machines

    def _count_cpu_seconds(self, size: float) -> tuple[dict[str, float], float]:
        """Return the seconds for a byte of gradients: of one thread by role, and of all threads."""
        network, remote = self.network, self._remote

        def over_link(cost: Cost) -> float:
            return remote * cost.seconds(2 / size, sum(self.ratios))

        copy = self.local.worker.protocol.seconds(2 / size, 2)  # into shared memory and out of it
        answer = self.local.server.protocol.seconds(2 / size, 0)
        push, sum_ = (network.condensing if ratio < 1 else 0.0 for ratio in self.ratios)
        sender = over_link(network.worker.protocol) + remote * (push + sum_) + (1 - remote) * copy
        server = over_link(network.server.protocol) + remote * (push + 1 / ADDS)
        server += (1 - remote) * (sum_ + answer)  # it condenses a sum once for all machines
        totals = {WORKERS: sender, SERVERS: server}
        if self.relayed:
            totals[WORKERS] = self.workers * copy
            totals[RELAYS] = sender + self.workers * answer + (self.workers - 1) / ADDS
        counts = {WORKERS: self.workers, RELAYS: self.servers, SERVERS: self.servers}
        sockets = over_link(network.worker.io) + over_link(network.server.io)
        threads = {name: total / counts[name] for name, total in totals.items()}
        return threads, sum(totals.values()) + sockets

"""The CPU time that workers and servers need to send or receive a frame."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from gradsum.deploy.plan.estimator.link_bytes import Ratios
from tests.scheduler.simulator.ratios import PLAIN, average_ratios

MEASURED: Final = Path(__file__).with_suffix(".json")
"""The costs of float32 and AES-GCM on an AMD EPYC, from ``python -m benchmarks costs --out``."""

CONDENSING: Final = 0.2e-9
"""CPU seconds to condense a plain byte, and also to restore it."""


@dataclass(frozen=True, slots=True)
class Cost:
    """The modeled CPU seconds per frame and byte on the link, averaged over send and receive."""

    frame: float = 0.0
    byte: float = 0.0
    condensing: float = 0.0  # the part of ``byte`` that a skipped payload does not cost

    def seconds(self, frames: float, nbytes: float, skipped: float = 0.0) -> float:
        """Return the modeled CPU seconds to send or receive ``frames`` frames totaling
        ``nbytes``, of which the sender has chosen not to condense ``skipped``.
        """
        return frames * self.frame + nbytes * self.byte - skipped * self.condensing

    def scale(self, factor: float) -> Cost:
        """Return the cost of ``factor`` times the work."""
        return Cost(factor * self.frame, factor * self.byte, factor * self.condensing)

    def cores(self, rate: float, slice_bytes: float) -> float:
        """Return the number of cores needed to send and receive ``rate`` bytes/s."""
        return 2 * self.seconds(rate / slice_bytes, rate)


@dataclass(frozen=True, slots=True)
class ProcessCosts:
    """The CPU costs of a simulated process's protocol thread and of its ZeroMQ I/O threads."""

    protocol: Cost = Cost()
    io: Cost = Cost()

    @property
    def total(self) -> Cost:
        """The combined CPU cost of a simulated process's protocol and I/O threads."""
        protocol, io = self.protocol, self.io
        return replace(protocol, frame=protocol.frame + io.frame, byte=protocol.byte + io.byte)


@dataclass(frozen=True, slots=True)
class Processors:
    """The CPU costs, threads and cores of simulated workers and servers.

    Attributes:
        shards: Processes per server or relay.
        io_threads: I/O threads per process.
        cores: Cores per machine, or in total if ``shared``. None gives every thread its own core.
        condensing: CPU seconds for each plain byte of a condensed payload, on each end.
    """

    worker: ProcessCosts
    server: ProcessCosts
    shards: int = 1
    io_threads: int = 1
    cores: float | None = None
    shared: bool = False
    condensing: float = 0.0

    @classmethod
    def per_frame(cls, seconds: float) -> Processors:
        """Return a cost model with ``seconds`` of CPU time per frame and no per-byte cost."""
        return cls(ProcessCosts(Cost(seconds)), ProcessCosts(Cost(seconds)))

    def include_condensing(self, ratios: Ratios, senders: int) -> Processors:
        """Return the costs with condensing as a part of the cost of each byte on the link.

        A server restores the pushes of all ``senders``, but condenses their sum only once.
        """
        if ratios == PLAIN:
            return self

        def add(role: ProcessCosts, part: float) -> ProcessCosts:
            extra = part * self.condensing / average_ratios(ratios)
            protocol = Cost(role.protocol.frame, role.protocol.byte + extra, extra)
            return replace(role, protocol=protocol)

        worker, server = add(self.worker, 1), add(self.server, (senders + 1) / (2 * senders))
        return replace(self, worker=worker, server=server, condensing=0.0)

    @property
    def frame(self) -> float:
        """The CPU seconds per frame of the slower simulated protocol thread, worker's or
        server's.
        """
        return max(self.worker.protocol.frame, self.server.protocol.frame)


def read_costs(path: Path = MEASURED, *, encrypted: bool = False) -> Processors:
    """Load the measured CPU costs of sending and receiving, with or without encryption."""
    roles = json.loads(path.read_bytes())["encrypted" if encrypted else "plain"]

    def read_cost(role: str, thread: str) -> Cost:
        entry = roles[role][thread]
        return Cost(entry["us_per_frame"] / 1e6, entry["s_per_gb"] / 1e9)

    worker = ProcessCosts(read_cost("worker", "protocol"), read_cost("worker", "io"))
    server = ProcessCosts(read_cost("server", "protocol"), read_cost("server", "io"))
    return Processors(worker, server, condensing=CONDENSING)

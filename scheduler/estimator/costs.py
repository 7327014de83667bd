"""The CPU time that workers and servers need to send or receive a frame."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Cost:
    """The modeled CPU seconds per network frame and per byte, averaged over send and receive."""

    frame: float = 0.0
    byte: float = 0.0

    def seconds(self, frames: float, nbytes: float) -> float:
        """Return the modeled CPU seconds to send or receive ``frames`` frames totaling
        ``nbytes``.
        """
        return frames * self.frame + nbytes * self.byte

    def cores(self, rate: float, slice_bytes: int) -> float:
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
        return Cost(self.protocol.frame + self.io.frame, self.protocol.byte + self.io.byte)


@dataclass(frozen=True, slots=True)
class Processors:
    """The CPU costs, threads and cores of simulated workers and servers.

    Attributes:
        shards: Processes per server or relay.
        io_threads: I/O threads per process.
        cores: Cores per machine, or in total if ``shared``. None gives every thread its own core.
    """

    worker: ProcessCosts
    server: ProcessCosts
    shards: int = 1
    io_threads: int = 1
    cores: float | None = None
    shared: bool = False

    @classmethod
    def per_frame(cls, seconds: float) -> Processors:
        """Return a cost model with ``seconds`` of CPU time per frame and no per-byte cost."""
        return cls(ProcessCosts(Cost(seconds)), ProcessCosts(Cost(seconds)))

    @property
    def frame(self) -> float:
        """The CPU seconds per frame of the slower simulated protocol thread, worker's or
        server's.
        """
        return max(self.worker.protocol.frame, self.server.protocol.frame)

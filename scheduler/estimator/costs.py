"""The processor time that workers and servers need to send or receive a frame."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Cost:
    """Processor seconds per frame and per byte: the mean of sending and receiving."""

    frame: float = 0.0
    byte: float = 0.0

    def seconds(self, frames: float, nbytes: float) -> float:
        """Return the time for ``frames`` frames with ``nbytes`` bytes in total."""
        return frames * self.frame + nbytes * self.byte

    def cores(self, rate: float, slice_bytes: int) -> float:
        """Return the cores that ``rate`` bytes/s in both directions keep busy."""
        return 2 * self.seconds(rate / slice_bytes, rate)


@dataclass(frozen=True, slots=True)
class ProcessCosts:
    """The costs in the one thread that runs the protocol, and in ZeroMQ's I/O threads."""

    protocol: Cost = Cost()
    io: Cost = Cost()

    @property
    def total(self) -> Cost:
        """The costs of all threads."""
        return Cost(self.protocol.frame + self.io.frame, self.protocol.byte + self.io.byte)


@dataclass(frozen=True, slots=True)
class Processors:
    """The costs of each role, and the threads and cores that bear them.

    shards: processes of each server or relay. io_threads: of each process. cores: of each machine,
    or of all machines together if ``shared``; None gives every thread a core.
    """

    worker: ProcessCosts
    server: ProcessCosts
    shards: int = 1
    io_threads: int = 1
    cores: float | None = None
    shared: bool = False

    @classmethod
    def per_frame(cls, seconds: float) -> Processors:
        """Return processors for which frames cost ``seconds`` and bytes nothing."""
        return cls(ProcessCosts(Cost(seconds)), ProcessCosts(Cost(seconds)))

    @property
    def frame(self) -> float:
        """Seconds per frame of the slower protocol thread."""
        return max(self.worker.protocol.frame, self.server.protocol.frame)

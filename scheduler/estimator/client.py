"""What a simulated member does that pushes slices to servers and receives their sums.

A client may stand for several equal workers of one machine, which do the same at the same time: its
slices load the links once for each of them, while each has a thread of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from gradsum.scheduler.estimator.clock import Clock
from gradsum.scheduler.estimator.frame_work import Hands
from gradsum.scheduler.estimator.job import Job, Piece
from gradsum.scheduler.estimator.network import Machine, Network
from gradsum.scheduler.estimator.outlet import Outlet, Receiver
from gradsum.scheduler.transfer.transfer_queue import TransferQueue


class Server(Receiver, Protocol):
    """What a client knows of a server."""

    number: int
    outlet: Outlet


class Client:
    """The connections of one member to all servers."""

    def __init__(
        self,
        rank: int,
        clock: Clock,
        network: Network,
        machine: Machine,
        job: Job,
        hands: Hands,
        received: Callable[[Piece], None],
        workers: int = 1,
    ) -> None:
        """received: called with each sum. workers: how many this one stands for."""
        self.rank = rank
        self.machine = machine
        self.workers = workers
        self._clock = clock
        self._network = network
        self._job = job
        self._received = received
        self._shards: Sequence[Server] = ()
        queue = TransferQueue[Piece](urgent=job.schedule.urgent_pushes)
        self.outlet = Outlet(rank, clock, network, machine, job, hands, queue)

    def connect(self, shards: Sequence[Server]) -> None:
        """Know the servers, or the machine's relay alone; the first windows are free."""
        self._shards = shards
        for shard in shards:
            copies = self.workers * self.machine.count / shard.machine.count
            self.outlet.open(shard.number, shard, out=self.workers, into=copies, frames=1)

    def push(self, piece: Piece) -> None:
        """Queue a slice for its server."""
        lane = piece.slice.server if len(self._shards) > 1 else 0  # a relay takes every slice
        self.outlet.push(lane, piece, self._job.priority(piece.unit))

    def arrive(self, shard: int, piece: Piece, offset: int) -> None:
        """A sum has arrived over the link."""
        self.outlet.take(shard, piece, lambda: self._receive(shard, piece, offset))

    def _receive(self, shard: int, piece: Piece, offset: int) -> None:
        target, limit = self._shards[shard].outlet, offset + self._job.window
        self._network.tell(lambda: target.heard(self.rank, (offset, limit, limit)))
        self._received(piece)
        self.outlet.hands.pump()

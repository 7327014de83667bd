"""A simulated relay: sums the slices of its machine's workers, and pushes one copy to the servers.

It is the machine's server with an upstream, so both share one thread. Within the machine slices
take no time on the way; what counts is the work of the threads, and the additions.
"""

from __future__ import annotations

from gradsum.scheduler.estimator.client import Client
from gradsum.scheduler.estimator.clock import Clock
from gradsum.scheduler.estimator.frame_work import Hands
from gradsum.scheduler.estimator.job import Job, Piece
from gradsum.scheduler.estimator.network import Machine, Network
from gradsum.scheduler.estimator.shard import Shard


class Relay(Shard):
    """A server whose sums are complete when those of all machines have come from upstream."""

    def __init__(
        self,
        rank: int,
        clock: Clock,
        network: Network,
        machine: Machine,
        job: Job,
        hands: Hands,
        workers: Client,
    ) -> None:
        """rank: of the machine, among those that push to the servers. hands: the thread of the
        machine's server. workers: all those of the machine."""
        super().__init__(0, clock, Network(clock, 0.0), workers.machine, job, hands, [workers])
        self.upstream = Client(rank, clock, network, machine, job, hands, self._answer)
        workers.connect([self])

    def _complete(self, piece: Piece) -> None:
        self.upstream.push(piece)

"""A simulated server: receives slices, and sends each sum when all copies have arrived."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from gradsum.scheduler.estimator.client import Client
from gradsum.scheduler.estimator.clock import Clock
from gradsum.scheduler.estimator.frame_work import Hands
from gradsum.scheduler.estimator.job import Job, Piece
from gradsum.scheduler.estimator.network import Machine, Network
from gradsum.scheduler.estimator.outlet import Outlet
from gradsum.scheduler.transfer.credit import ACTIVE, Inflow, Skew
from gradsum.scheduler.transfer.transfer_queue import TransferQueue


class Shard:
    """Adds slices. Grants credit on arrival, held to the slowest active sender (F1, F2)."""

    def __init__(
        self,
        number: int,
        clock: Clock,
        network: Network,
        machine: Machine,
        job: Job,
        hands: Hands,
        clients: Sequence[Client],
    ) -> None:
        self.number = number
        self.machine = machine
        self._clock = clock
        self._network = network
        self._job = job
        self._clients = clients
        queue = TransferQueue[Piece](urgent=job.schedule.urgent_replies)
        self.outlet = Outlet(number, clock, network, machine, job, hands, queue)
        self._skew = Skew(job.slack)
        self._inflows = [Inflow() for _ in clients]
        self._copies: Counter[Piece] = Counter()
        self._look = False
        self._added: list[float] = []
        for client in clients:
            machines = client.machine.count / machine.count
            copies = client.workers * machines
            self.outlet.open(client.rank, client, out=copies, into=client.workers, frames=copies)
            self._added.append(copies - machines)

    def arrive(self, rank: int, piece: Piece, offset: int) -> None:
        """A push has arrived over the link."""
        self.outlet.take(rank, piece, lambda: self._receive(rank, piece, offset), self._added[rank])

    def _receive(self, rank: int, piece: Piece, offset: int) -> None:
        inflow = self._inflows[rank]
        inflow.seen, inflow.last = offset, self._clock.now
        inflow.progress += piece.slice.length
        self._grants()
        self._copies[piece] += 1
        if self._copies[piece] == len(self._clients):
            del self._copies[piece]
            self._complete(piece)
        self.outlet.hands.pump()

    def _complete(self, piece: Piece) -> None:
        """The sum of all copies is here."""
        self._answer(piece)

    def _answer(self, piece: Piece) -> None:
        """Queue a sum for all clients."""
        priority = self._job.priority(piece.unit)
        for reader in self._clients:
            self.outlet.push(reader.rank, piece, priority)

    def _grants(self) -> None:
        """Send the grants that have changed; check again while a sender is held back."""
        self._skew.update(self._inflows, self._clock.now)
        for client in self._clients:
            self._tell(client)
        told = [inflow.told for inflow in self._inflows]
        held = any(hold < limit for _, hold, limit in told)
        quiet = self._clock.now - max(inflow.last for inflow in self._inflows)
        if held and not self._look and quiet < 2 * ACTIVE:  # after that, time alone changes nothing
            self._look = True
            self._clock.at(self._clock.now + ACTIVE, self._looked)

    def _tell(self, client: Client) -> None:
        inflow = self._inflows[client.rank]
        grant = inflow.grant(self._job.window, self._skew)
        if grant > inflow.told:
            inflow.told = grant
            self._network.tell(lambda: client.outlet.heard(self.number, grant))

    def _looked(self) -> None:
        self._look = False
        self._grants()

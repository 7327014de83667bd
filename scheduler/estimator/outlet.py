"""The sending side of a simulated member: the real queue, bounded by the measured link.

A slice is sent once by a worker's machine. A server's machine, which may stand for fewer or more
machines, carries it as often as there are workers for each of them (see cluster.py).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from gradsum.proto.data import Grant
from gradsum.scheduler.estimator.clock import Clock
from gradsum.scheduler.estimator.frame_work import Hands, Traffic
from gradsum.scheduler.estimator.job import Job, Piece
from gradsum.scheduler.estimator.network import Machine, Network
from gradsum.scheduler.transfer.bandwidth import Uplink
from gradsum.scheduler.transfer.credit import FRAME_COST
from gradsum.scheduler.transfer.transfer_queue import TransferQueue


class Receiver(Protocol):
    """A member that slices are sent to."""

    machine: Machine

    def arrive(self, sender: int, piece: Piece, offset: int) -> None:
        """A slice has arrived over the link."""


class _Lane(NamedTuple):
    receiver: Receiver
    out: float
    into: float
    frames: float


class Outlet:
    """The queue and link of one member; ``number`` identifies it to receivers."""

    __slots__ = (
        "_clock",
        "_job",
        "_lanes",
        "_machine",
        "_network",
        "_number",
        "_queue",
        "_uplink",
        "hands",
    )

    def __init__(
        self,
        number: int,
        clock: Clock,
        network: Network,
        machine: Machine,
        job: Job,
        hands: Hands,
        queue: TransferQueue[Piece],
    ) -> None:
        """hands: the thread that sends from this queue, and receives."""
        self.hands = hands
        self._number = number
        self._clock = clock
        self._network = network
        self._machine = machine
        self._job = job
        self._queue = queue
        self._uplink = Uplink()
        self._lanes: dict[int, _Lane] = {}
        hands.serve(self._depart)

    def open(
        self, lane: int, receiver: Receiver, *, out: float, into: float, frames: float
    ) -> None:
        """Add a receiver, whose first window is free. out, into: how many times the bytes of a
        slice load this machine's link, and the receiver's; frames: how many copies of it the thread
        handles."""
        self._lanes[lane] = _Lane(receiver, out, into, frames)
        self._queue.open(lane, self._job.window)

    def push(self, lane: int, piece: Piece, priority: int) -> None:
        """Queue a slice."""
        self._queue.push(lane, priority, piece)

    def take(self, lane: int, piece: Piece, event: Callable[[], None], added: float = 0.0) -> None:
        """A slice has arrived from a lane's member: handle it when the thread is free. added: how
        many copies of it the thread adds."""
        self.hands.take(self._count_traffic(lane, piece), event, added * piece.slice.length)

    def _count_traffic(self, lane: int, piece: Piece) -> Traffic:
        """Count a slice's frames and bytes. Within a machine, bytes stay in shared memory."""
        receiver, _, _, copies = self._lanes[lane]
        remote = 1 - 1 / self._machine.count if receiver.machine is self._machine else 1
        return self._job.frames(piece, copies), remote * copies * piece.slice.length

    def heard(self, lane: int, grant: Grant) -> None:
        """Apply a receiver's grant."""
        before = self._queue.arrived
        self._queue.grant(self._queue.lanes[lane], *grant)
        self._uplink.arrived(self._queue.arrived - before, self._queue.in_flight, self._clock.now)
        self._queue.bound = self._job.schedule.bound(self._uplink.bound, self._job.slice_bytes)
        self.hands.pump()

    def _depart(self) -> Traffic | None:
        departure = next(self._queue.departures(), None)
        if departure is None:
            return None
        lane, priority, piece = departure
        self._uplink.departed(self._clock.now)
        receiver, out, into, _ = self._lanes[lane.number]
        nbytes = piece.slice.length + FRAME_COST
        self._queue.charge(lane, priority, nbytes)
        offset = lane.sent
        self._network.send(
            self._machine,
            receiver.machine,
            nbytes * out,
            nbytes * into,
            lambda: receiver.arrive(self._number, piece, offset),
        )
        return self._count_traffic(lane.number, piece)

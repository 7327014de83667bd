"""Sender: the sending half of a worker - rounds that are open, pushes, timers (V2, S4, S5, F3).

Every slice in flight has exactly one timer: until the receipt it repeats the push, until the sum a
header-only PULL, and after that the acknowledgement is repeated until the round is stable. Hence
any message may be lost.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from gradsum.proto import data, peer
from gradsum.proto.codings.blocks import pack
from gradsum.proto.data import Header
from gradsum.proto.limits import PROTOCOL
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import STATE, SUM
from gradsum.scheduler.transfer.bandwidth import Uplink
from gradsum.scheduler.transfer.credit import FRAME_COST
from gradsum.scheduler.transfer.queue_presets import Schedule
from gradsum.scheduler.transfer.transfer_queue import Departure, TransferQueue
from gradsum.worker.protocol.events import Action, SendPush
from gradsum.worker.protocol.link_state import Links
from gradsum.worker.protocol.operations import Operations
from gradsum.worker.protocol.rounds import (
    RTO_CEILING,
    RTO_FIRST,
    RTO_FLOOR,
    Allocate,
    Flight,
    Gift,
    Phase,
    Stream,
    UnitRound,
)
from gradsum.worker.protocol.spares import tidy
from gradsum.worker.protocol.timers import Timers

MIN_PRIORITY: Final = -(1 << 62)
"""Lower than any tensor's: sums that a server waits for leave first."""

PULL_FIRST: Final = 0.5
"""Seconds from the receipt until the first PULL; doubles to RTO_CEILING (S5)."""


class Sender:
    """Rounds that are open, and their pushes."""

    def __init__(
        self,
        operations: Operations,
        links: Links,
        counters: dict[str, int],
        actions: list[Action],
        allocate: Allocate,
        schedule: Schedule,
    ) -> None:
        """allocate: memory of packed buffers."""
        self.uplink = Uplink()
        self.timers = Timers()
        self._operations = operations
        self._links = links
        self._counters = counters
        self._actions = actions
        self._allocate = allocate
        self._schedule = schedule
        self._queue: TransferQueue[Flight | Gift] = TransferQueue(
            self._waits, urgent=schedule.urgent_pushes, pack=self._pack
        )

    def next_deadline(self) -> float:
        """When ``tick`` is due."""
        return min(self.timers.next(), self._queue.next_deadline())

    def describe(self, worked: float) -> dict[str, float]:
        """The counters for heartbeats; worked: processor time of this thread."""
        return self.uplink.describe(worked) | self._queue.describe()

    def tick(self, now: float) -> None:
        """Repeat what has waited for too long, and let lanes that have stalled try one frame."""
        for target in self.timers.due(now):
            if isinstance(target, Stream):
                self.acknowledge(target, now)
            else:
                self._expired(target, now)
        for departure in self._queue.overdue(now):
            self._send(departure, now)

    # -- connections --------------------------------------------------------------------------

    def connect(self, server: int, generation: int) -> None:
        """The connection to a server is another one: nothing is in flight on it (F1)."""
        self._queue.open(server, generation, 0)

    def clear(self) -> None:
        """All rounds begin again: nothing waits, and nothing is due."""
        self.timers.clear()
        self._queue.clear()

    def share(self, plan: Plan) -> None:
        """Pushes for new servers may wait for their connections; nothing goes to lost ones."""
        equal = not any(plan.servers[server].weight for server in plan.alive)
        for server in plan.alive:
            self._queue.expect(server)
            self._queue.share(server, 1.0 if equal else plan.servers[server].weight)
        for server in plan.dead:
            self._queue.close(server)
        self._queue.limit(len(plan.servers))

    def heard(self, server: int, records: Sequence[Any], now: float) -> None:
        """Receipts and credit of a server: how far pushes may go, and how fast the link is."""
        before = self._queue.arrived
        for record in records:
            if isinstance(record, peer.Receipt):
                self._queue.received(server, record.seq)
            elif isinstance(record, peer.Credit):
                self._queue.grant(server, *record)
        self._measure(before, now)

    def reached(self, server: int, seq: int, now: float) -> None:
        """A server has a push, as its sum tells."""
        before = self._queue.arrived
        self._queue.received(server, seq)
        self._measure(before, now)

    def _measure(self, before: int, now: float) -> None:
        self.uplink.arrived(self._queue.arrived - before, self._queue.under_way, now)
        if (plan := self._operations.plan) is not None:
            slice_bytes = plan.message.slice_bytes
            self._queue.bound = self._schedule.bound(self.uplink.bound, slice_bytes)
            self._queue.expected = self.uplink.patience(slice_bytes)

    # -- rounds -------------------------------------------------------------------------------

    def open(self, key: int, now: float) -> None:
        """Start the next version of the key's unit when all its tensors are handed over (E8)."""
        stream = self._operations.stream(key)
        if stream is None or stream.round is not None:
            return
        version = stream.base + 1
        ops = self._operations.gathered(stream, version)
        if not ops:
            return
        policy = stream.unit.policy
        writes = self._operations.writes(policy)
        if policy.kind != SUM and writes and stream.last is not None:
            return  # a broadcast's next round starts when the last one is stable
        round_ = UnitRound(stream, version, ops, writes)
        stream.round = round_
        if writes:
            round_.pack(self._allocate)
        for flight in round_.flights:
            if writes:
                self.enqueue(flight)
            else:
                flight.phase = Phase.AWAIT
                self.timers.arm(flight, now, PULL_FIRST)

    def enqueue(self, flight: Flight) -> None:
        """A push waits for its turn."""
        flight.phase = Phase.QUEUED
        flight.due = float("inf")
        self._queue.push(flight.slice.server, flight.round.priority, self._cost(flight), flight)

    @staticmethod
    def _cost(flight: Flight) -> int:
        payload = flight.round.payload(flight.slice)
        return FRAME_COST + (0 if payload is None else payload.nbytes)

    def open_all(self, now: float) -> None:
        """Start what can start."""
        for key in self._operations.keys():
            self.open(key, now)

    # -- pushing ------------------------------------------------------------------------------

    def depart(self, now: float) -> None:
        """Send what credit and urgency allow."""
        for departure in self._queue.leave():
            self._send(departure, now)

    def _waits(self, server: int, item: Flight | Gift) -> bool:
        """Whether a queued item is still to be sent: a sum may have come, a new plan, or owner."""
        if isinstance(item, Gift):
            return item.flight.sum is not None and item.flight.slice.server == server
        moved = item.slice.server != server
        return item.phase is Phase.QUEUED and self.current(item) and not moved

    def _pack(self, server: int, item: Flight | Gift) -> bytes | None:
        """A push's payload without its zeros, where its server reads that."""
        if isinstance(item, Gift) or not self._links.unpacks(server):
            return None
        payload = item.round.payload(item.slice)
        return None if payload is None else pack(payload)

    @staticmethod
    def current(flight: Flight) -> bool:
        """Whether the flight's round is still open."""
        return flight.round.stream.round is flight.round

    def _send(self, departure: Departure[Flight | Gift], now: float) -> None:
        flight, plan = departure.item, self._operations.plan
        if plan is None:
            return
        if isinstance(flight, Gift):
            self._send_gift(flight, departure, plan)
            return
        round_, slice_ = flight.round, flight.slice
        payload, unit = round_.payload(slice_), round_.stream.unit
        length = 0 if payload is None else payload.nbytes
        encoding, members, present, mask = round_.describe(slice_, plan)
        header = Header(
            data.ABSENT if payload is None else data.PUSH,
            PROTOCOL,
            plan.job,
            plan.epoch,
            unit.key,
            slice_.number,
            round_.version,
            self._operations.rank,
            self._operations.incarnation,
            plan.servers[slice_.server].incarnation,
            departure.generation,
            departure.offset,
            departure.seq,
            round_.priority,
            encoding,
            0,
            length,
            members,
            present,
            mask,
            0,
        )
        flight.phase = Phase.SENT
        flight.once = not flight.sent
        flight.sent = now
        flight.seq = departure.seq
        self._links.sent(slice_.server, departure.seq, flight, now)
        self.uplink.departed(now, packed=departure.packed is not None)
        self.timers.arm(flight, now, max(self._links.timeout(slice_.server), flight.rto))
        self._counters["pushes"] += 1
        self._counters["pushed"] += length if departure.packed is None else len(departure.packed)
        self._actions.append(SendPush(slice_.server, header, payload, flight, departure.packed))

    def give(self, server: int, gift: Gift, nbytes: int) -> None:
        """A server waits for a sum that this rank has (E4): it goes before all else."""
        self._queue.push(server, MIN_PRIORITY, FRAME_COST + nbytes, gift)

    def _send_gift(self, gift: Gift, departure: Departure[Flight | Gift], plan: Plan) -> None:
        """The sum as it came, under the present plan."""
        if gift.flight.sum is None:
            return
        header, payload = gift.flight.sum
        server = gift.flight.slice.server
        header = header._replace(
            kind=data.GIVEN,
            job=plan.job,
            epoch=plan.epoch,
            rank=self._operations.rank,
            incarnation=self._operations.incarnation,
            server_incarnation=plan.servers[server].incarnation,
            generation=departure.generation,
            offset=departure.offset,
            seq=departure.seq,
            checksum=0,
        )
        self._actions.append(SendPush(server, header, payload, gift.flight))

    # -- timers -------------------------------------------------------------------------------

    def _expired(self, flight: Flight, now: float) -> None:
        """A push goes to the queue again: it may leave within the grant, or when the lane stalls.

        On a slow link what seems lost is on its way; repeats beyond the grant would fill it (F3).
        So it is not repeated while others arrive, or while all that is in flight may take as long.
        """
        server = flight.slice.server
        if not self.current(flight):
            return
        if flight.phase is Phase.SENT and self._links.moving(flight, now):
            self.timers.arm(flight, now, flight.rto)
            return
        if flight.phase is Phase.SENT and self._queue.in_flight(server, flight.seq):
            due = flight.rto + self.uplink.due(flight.sent, self._queue.under_way)
            if now < due:  # look again soon: others may have arrived, or the link be measured
                self.timers.hasten(flight, min(due, now + RTO_FIRST))
                return
        flight.rto = min(flight.rto * 2, RTO_CEILING)
        if flight.phase in (Phase.SENT, Phase.LATER):
            self._counters["resends"] += 1
            self.uplink.lost()
            self._links.settle(server, flight.seq)
            self.enqueue(flight)
        elif flight.phase is Phase.AWAIT:
            self._counters["pulls"] += 1
            self._links.tell(server, peer.Pull(*self._name(flight)))
            self.timers.arm(flight, now, flight.rto)
        elif flight.phase is Phase.ACKING:
            self._links.tell(server, peer.Ack(*self._name(flight)))
            self.timers.arm(flight, now, flight.rto)

    @staticmethod
    def _name(flight: Flight) -> tuple[int, int, int]:
        return flight.round.stream.unit.key, flight.slice.number, flight.round.version

    def acknowledge(self, stream: Stream, now: float) -> None:
        """Say that sum(v) is consumed, unless a push of v + 1 says it already (S4)."""
        last = stream.last
        stream.ack_due = float("inf")
        if stream.unit.policy.op == STATE:
            tidy(stream)  # each rank keeps the last running value that it has had (R3)
            return
        if last is None or last.unused or (stream.round is not None and stream.round.writes):
            return
        for flight in last.flights:
            if not flight.stable:
                self._links.tell(flight.slice.server, peer.Ack(*self._name(flight)))
        self.timers.arm(stream, now, min(max(stream.ack_rto * 2, RTO_FLOOR), RTO_CEILING))

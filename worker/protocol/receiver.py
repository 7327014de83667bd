"""Receiver: the receiving half of a worker - sums, and what servers say of slices (I5, S4, S5).

Rules: a sum is taken only from the owner and epoch of the plan and for the version awaited; so are
receipts, questions and refusals. Stable is taken from anybody: it is a fact. A broadcast has one
writer, its root, which awaits no sum: it is done when the servers have everything.
"""

from __future__ import annotations

from itertools import chain
from typing import Any, Final

from gradsum.errors import ProtocolError
from gradsum.proto import data, peer
from gradsum.proto.data import Header
from gradsum.proto.dtypes import fits
from gradsum.scheduler.plan.levels import speaks_for
from gradsum.scheduler.plan.policy import SUM
from gradsum.scheduler.transfer.credit import FRAME_COST, SHORT
from gradsum.worker.protocol.delivery import Delivery
from gradsum.worker.protocol.events import (
    Action,
    Departed,
    FetchPlan,
    Linked,
    Reconnect,
    Records,
    SumFrame,
)
from gradsum.worker.protocol.failover import Failover
from gradsum.worker.protocol.link_state import Links
from gradsum.worker.protocol.operation_errors import gone_error, refusal_error
from gradsum.worker.protocol.operations import Operations
from gradsum.worker.protocol.rounds import RTO_CEILING, RTO_FLOOR, Flight, Phase, UnitRound
from gradsum.worker.protocol.sender import PULL_FIRST, Sender

ACK_FIRST: Final = 0.1
"""Seconds that an acknowledgement waits for the next push to make it unnecessary (S4)."""


class Receiver:
    """What comes from servers, and what it changes."""

    def __init__(
        self,
        operations: Operations,
        sender: Sender,
        failover: Failover,
        links: Links,
        counters: dict[str, int],
        actions: list[Action],
        delivery: Delivery,
    ) -> None:
        self._operations = operations
        self._sender = sender
        self._timers = sender.timers
        self._failover = failover
        self._spares = failover.spares
        self._links = links
        self._counters = counters
        self._actions = actions
        self._delivery = delivery
        self._left: frozenset[int] = frozenset()  # ranks that have left the job
        self._least = 0  # workers without which the job does not continue

    def departed(self, event: Departed, now: float) -> None:
        """Ask about every open round at once: those that miss a rank that left will fail."""
        self._spares.guard(event.ranks - self._left, event.ranks, now)
        self._left, self._least = event.ranks, event.least
        for flight in self._operations.flights():
            if flight.phase is Phase.AWAIT:
                self._timers.arm(flight, now, RTO_FLOOR)

    # -- sums ---------------------------------------------------------------------------------

    def sum(self, event: SumFrame, now: float) -> None:
        """A slice of a sum has come."""
        header = event.header
        start = header.offset - header.length - FRAME_COST
        if not self._links.arrived(event.server, header.generation, header.offset, now, start):
            self._counters["ignored"] += 1
            return
        flight = self._awaited(event.server, header)
        if flight is None:
            if not (self._spares.keep(event) or self._operations.is_early(event)):
                self._counters["ignored"] += 1
            return
        held = 0 if event.payload is None else event.payload.nbytes
        unit, length = flight.round.stream.unit, flight.slice.length
        fitting = held == length or not header.present or fits(unit.wire, event.payload, length)
        if held != header.length or not fitting:
            raise ProtocolError(f"server {event.server} sent {header} with {held} bytes")
        if flight.phase is Phase.SENT and flight.once and header.length <= SHORT:
            self._sender.reached(event.server, flight.seq, now)
            self._reached(event.server, flight.seq, now)
        round_ = flight.round
        self._links.settle(event.server, flight.seq)
        self._actions += self._delivery.sum(flight, header, event.payload)
        self._counters["pulled"] += held - event.zeros
        flight.sum = (header, event.payload)
        if round_.stream.last is not None:  # all have used the one before, or could not push this
            round_.stream.last.flights[flight.slice.number].sum = None
        flight.phase = Phase.DONE
        flight.due = float("inf")
        flight.kept = None
        round_.left -= 1
        if round_.left == 0:
            self.finish(round_, now)

    def _awaited(self, server: int, header: Header) -> Flight | None:
        """The flight that a sum is for, if it comes from the owner in this epoch (I5)."""
        plan = self._operations.plan
        if (
            plan is None
            or header.kind != data.SUM
            or header.epoch != plan.epoch
            or header.server_incarnation != plan.servers[server].incarnation
            or (header.key, header.slice) in self._operations.unsure
        ):
            return None
        stream = self._operations.streams.get(header.key)
        if stream is None or stream.round is None:
            self._delivery.unasked(header)
        return self._flight(server, header.key, header.slice, header.version)

    def finish(self, round_: UnitRound, now: float) -> None:
        """All slices of a sum are here."""
        stream = round_.stream
        stream.base, stream.round, stream.last = round_.version, None, round_
        for op in round_.ops:
            self._operations.complete(op)
        round_.give_back()
        eager = stream.unit.policy.kind != SUM
        self._timers.arm(stream, now, 0.0 if eager else ACK_FIRST)
        if eager:
            self._sender.acknowledge(stream, now)
        self._sender.open(stream.unit.key, now)

    def _flight(self, server: int, key: int, index: int, version: int) -> Flight | None:
        stream = self._operations.streams.get(key)
        round_ = None if stream is None else stream.round
        if round_ is None or round_.version != version or index >= len(round_.flights):
            return None
        flight = round_.flights[index]
        if flight.slice.server != server or flight.phase is Phase.DONE:
            return None
        return flight

    # -- records ------------------------------------------------------------------------------

    def records(self, event: Records, now: float) -> None:
        """A control message of a server has come."""
        server = event.server
        if self._links.closed(server):
            return
        self._links.heard(server, now)
        self._sender.heard(server, event.records, now)
        for record in event.records:
            match record:
                case peer.Attached():
                    if self._links.attached(server, record.generation):
                        self._actions.append(Linked(server, record.local))
                case peer.Unmapped():
                    if self._links.strange(server):
                        self._actions.append(Reconnect(server, remote=True))
                case peer.Stranger():
                    if self._links.strange(server):
                        self._actions.append(Reconnect(server))
                case peer.StandingSeen():
                    self._links.standing_seen(server)
                case peer.AbsentFromSeen():
                    self._links.standing_seen(server, record.ranks)
                case peer.Unpacks():
                    self._links.packed(server)
                case peer.Ping() | peer.Credit():
                    pass
                case peer.Reported():
                    self._failover.answered(server, record)
                case peer.Fetch():
                    self._failover.give(server, record)
                case peer.Stable():
                    self._stable(server, record, now)
                case _:
                    self._about_slice(event, record, now)

    def _about_slice(self, event: Records, record: Any, now: float) -> None:
        """Receipt, Open, Nack, Queued, Later, Resend: only from the owner in this epoch (I5)."""
        if isinstance(record, peer.Nack) and record.reason == "epoch":
            if self._operations.plan is not None and record.epoch > self._operations.plan.epoch:
                self._actions.append(FetchPlan(len(self._operations.table)))
            return
        if self._operations.plan is None or event.epoch != self._operations.plan.epoch:
            self._counters["ignored"] += 1
            return
        flight = self._flight(event.server, record.key, record.slice, record.version)
        if flight is None:
            return
        match record:
            case peer.Receipt():
                self._receipt(flight, record.seq, now)
            case peer.Open():
                self._still_open(flight, record.missing, now)
            case peer.Later():
                if flight.phase is Phase.SENT:
                    self._links.settle(event.server, flight.seq)
                    flight.phase = Phase.LATER
                    self._timers.arm(flight, now, RTO_CEILING)
            case peer.Resend():
                if flight.phase in (Phase.LATER, Phase.SENT):
                    self._links.settle(event.server, flight.seq)
                    self._sender.enqueue(flight)
            case peer.Nack(reason="gone"):
                round_, policy = flight.round, flight.round.stream.unit.policy
                self._actions += self._delivery.gone(flight)
                self._operations.abandon(round_, lambda op: gone_error(op, (policy.root,), policy))
            case peer.Nack():
                self._operations.fail_round(
                    flight.round, lambda op: refusal_error(op, event.server, record)
                )

    def _receipt(self, flight: Flight, seq: int, now: float) -> None:
        server = flight.slice.server
        self._reached(server, seq, now)
        if flight.phase not in (Phase.SENT, Phase.QUEUED, Phase.LATER):
            return
        self._links.settle(server, flight.seq)
        if self._operations.reads(flight.round.stream.unit.policy):
            flight.phase = Phase.AWAIT
            self._timers.arm(flight, now, PULL_FIRST)
        else:
            flight.phase = Phase.ACKING
            self._timers.arm(flight, now, ACK_FIRST)
            self._written(flight.round)

    def _reached(self, server: int, seq: int, now: float) -> None:
        """A server has a push: what was sent long before it is lost."""
        self._links.measured(server, seq, now)
        for lost in self._links.overtaken(server, seq):
            if lost.phase is Phase.SENT and self._sender.current(lost):
                self._timers.hasten(lost, max(now, lost.sent + RTO_FLOOR))

    def _written(self, round_: UnitRound) -> None:
        """The root of a broadcast is done for its caller when the servers have everything."""
        if all(f.phase in (Phase.ACKING, Phase.DONE) for f in round_.flights):
            for op in round_.ops:
                op.present, op.members = True, 1
                self._operations.complete(op)
            round_.keep_source()

    def _still_open(self, flight: Flight, missing: tuple[int, ...], now: float) -> None:
        plan = self._operations.plan
        ranks = [speaks_for(plan.message, peer_) for peer_ in missing] if plan is not None else []
        self._actions += self._delivery.missing(flight, tuple(chain.from_iterable(ranks)))
        gone = {rank for group in ranks if self._left.issuperset(group) for rank in group}
        why = gone, flight.round.stream.unit.policy, self._least
        if gone:
            self._operations.fail_round(flight.round, lambda op: gone_error(op, *why))
        elif (
            flight.phase is Phase.AWAIT
            and flight.round.writes
            and (not missing or self._operations.rank in missing)
        ):
            self._sender.enqueue(flight)

    def _stable(self, server: int, record: peer.Stable, now: float) -> None:
        stream = self._operations.streams.get(record.key)
        if stream is None:
            return
        for round_ in (stream.last, stream.round):
            if (
                round_ is None
                or round_.version != record.version
                or record.slice >= len(round_.flights)
            ):
                continue
            flight = round_.flights[record.slice]
            flight.stable = True
            self._actions += self._delivery.stable(flight)
            if flight.phase in (Phase.ACKING, Phase.SENT, Phase.QUEUED) and round_ is stream.round:
                self._root_stable(flight, now)
            elif round_ is stream.last and all(f.stable for f in round_.flights):
                round_.release()
                stream.last = None
                stream.ack_due = float("inf")

    def _root_stable(self, flight: Flight, now: float) -> None:
        """Everybody has this slice of a broadcast that we wrote."""
        round_, stream = flight.round, flight.round.stream
        if self._operations.reads(stream.unit.policy):
            return
        flight.phase = Phase.DONE
        flight.due = float("inf")
        flight.kept = None
        round_.left -= 1
        self._written(round_)
        if round_.left == 0:
            stream.base, stream.round = round_.version, None
            round_.give_back()
            for member in stream.unit.members:
                self._sender.open(member.key, now)

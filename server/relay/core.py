"""RelayCore: a relay towards the servers, which is that of a worker (worker/protocol/core.py).

It differs in this: the slices of a round become complete one by one, when the ranks here have
contributed; a sum goes to these ranks, and is acknowledged when all of them have used it (L1, L2).
No I/O.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

from gradsum.proto import peer
from gradsum.proto.data import Header
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import SUM
from gradsum.scheduler.plan.slicing import Slice
from gradsum.server.relay.events import (
    Ask,
    GoneAbove,
    Joined,
    MissingAbove,
    PushPart,
    Ready,
    Reopened,
    StableAbove,
    SumAbove,
    Used,
)
from gradsum.worker.protocol.core import Core
from gradsum.worker.protocol.delivery import Delivery
from gradsum.worker.protocol.events import Adopt, Tick
from gradsum.worker.protocol.receiver import ACK_FIRST
from gradsum.worker.protocol.rounds import RTO_CEILING, RTO_FLOOR, Flight, Phase, Stream, UnitRound


class MachineRound(UnitRound):
    """A version of a unit. parts: what this machine pushes, by slice."""

    __slots__ = ("parts",)

    def __init__(self, stream: Stream, version: int, writes: bool) -> None:
        super().__init__(stream, version, (), writes)
        self.parts: dict[int, PushPart] = {}
        self.unused = {flight.slice.number for flight in self.flights}
        for flight in self.flights:
            flight.phase = Phase.HELD

    def payload(self, slice_: Slice) -> memoryview | None:
        return self.parts[slice_.number].payload

    def describe(self, slice_: Slice, plan: Plan) -> tuple[int, int, int, bytes]:
        part = self.parts[slice_.number]
        return part.encoding, part.members, part.present, part.mask

    def give_back(self) -> None:
        self.parts.clear()


class RelayCore(Core, Delivery):
    """The options are those of a Core. ``rank`` is what the servers call this relay."""

    def __init__(self, rank: int, incarnation: int, token: bytes, **options: Any) -> None:
        super().__init__(rank, incarnation, token, delivery=self, **options)
        self.resumed: set[tuple[int, int]] = set()  # slices taken over from a lost relay
        self._used: set[Flight] = set()  # slices whose sums all ranks have used; not stable yet
        self._used_due = math.inf
        self._handlers |= {
            PushPart: self._push,
            Used: self._use,
            Ask: self._ask,
            Joined: lambda event, now: self.links.join(peer.AbsentFrom(event.ranks)),
            Reopened: self._reopen,
            Ready: lambda event, now: self._failover.move(now),  # reports that waited for this
        }

    def _adopt(self, event: Adopt, now: float) -> None:
        peer_ = event.plan.peers.get(self.rank)
        self.operations.ranks = ranks = () if peer_ is None else peer_.ranks
        self.operations.lost = tuple(rank for rank in ranks if rank not in event.plan.members)
        for stream in self.operations.streams.values():
            if not self.operations.concerns(stream.unit.policy):  # all whom it concerns are lost
                stream.round = stream.last = None
        super()._adopt(event, now)

    # -- from the ranks here -------------------------------------------------------------------

    def _push(self, event: PushPart, now: float) -> None:
        """The ranks here have contributed to a slice."""
        stream = self.operations.stream(event.key)
        if stream is None or event.version <= stream.base:
            return
        round_ = self._round(stream, event.version)
        flight = round_.flights[event.slice]
        if flight.phase is Phase.HELD:  # else the sum is here: a lost relay has pushed before
            round_.parts[event.slice] = event
            round_.priority = event.priority
            self._sender.enqueue(flight)

    def _round(self, stream: Stream, version: int) -> MachineRound:
        """The open round, which begins with its first slice."""
        if not isinstance(stream.round, MachineRound) or stream.round.version < version:
            stream.base, stream.last = version - 1, stream.round or stream.last
            stream.round = MachineRound(stream, version, self.operations.writes(stream.unit.policy))
        return stream.round

    def _use(self, event: Used, now: float) -> None:
        stream = self.operations.stream(event.key)
        for round_ in (stream.last, stream.round) if stream is not None else ():
            if stream is None or round_ is None or round_.version != event.version:
                continue
            round_.unused.discard(event.slice)
            self._used.add(round_.flights[event.slice])
            self._used_due = min(self._used_due, now + RTO_CEILING)
            if round_ is stream.last and not round_.unused:
                self._acknowledge(stream, now)

    def _acknowledge(self, stream: Stream, now: float) -> None:
        """Soon, unless the next push does it (S4)."""
        if stream.unit.policy.kind == SUM:
            self._sender.timers.arm(stream, now, ACK_FIRST)
        else:
            self._sender.acknowledge(stream, now)

    def next_deadline(self) -> float:
        return min(super().next_deadline(), self._used_due)

    def _tick(self, event: Tick, now: float) -> None:
        """If those who have pushed a slice are lost, neither the others of its round nor the next
        round may ever be complete: then it is acknowledged alone."""
        super()._tick(event, now)
        if now < self._used_due:
            return
        self._used = {flight for flight in self._used if self._matters(flight)}
        self._used_due = now + RTO_CEILING if self._used else math.inf
        for flight in self._used:
            round_ = flight.round
            name = (round_.stream.unit.key, flight.slice.number, round_.version)
            self.links.tell(flight.slice.server, peer.Ack(*name))

    def _matters(self, flight: Flight) -> bool:
        """Whether the servers may still keep a slice's sum for this machine."""
        stream = flight.round.stream
        if flight.stable or self.operations.streams.get(stream.unit.key) is not stream:
            return False  # a fence was passed
        return flight.round in (stream.round, stream.last)

    def _ask(self, event: Ask, now: float) -> None:
        """A rank waits for a sum."""
        stream = self.operations.stream(event.key)
        if stream is None or event.version <= stream.base:
            return
        flight = self._round(stream, event.version).flights[event.slice]
        if flight.phase is Phase.HELD and not flight.round.writes:
            flight.phase = Phase.AWAIT
            self._sender.timers.arm(flight, now, RTO_FLOOR)
        elif flight.phase is Phase.AWAIT and flight.due > now + RTO_FLOOR:
            self._sender.timers.hasten(flight, now + RTO_FLOOR)

    def _reopen(self, event: Reopened, now: float) -> None:
        """The successor of a lost relay knows how far its ranks are. Slices of one round may have
        come to different versions."""
        self.resumed.add((event.key, event.slice))
        stream, plan, header = self.operations.stream(event.key), self.plan, event.header
        if stream is None or plan is None:
            return
        if event.version <= plan.base(event.key, self.table):
            pass  # nothing has happened to it since the fence
        elif header is None or self.operations.reads(stream.unit.policy):
            self._resume_round(stream, event, now)
        else:  # a broadcast that the lost relay may not have passed on
            payload = None if event.payload is None else memoryview(event.payload)
            part = PushPart(
                event.key,
                event.slice,
                event.version,
                header.priority,
                payload,
                header.encoding,
                1,
                header.present,
                header.mask,
            )
            self._push(part, now)
        self._failover.move(now)  # reports that waited for this

    def _resume_round(self, stream: Stream, event: Reopened, now: float) -> None:
        """Ranks have used a slice's sum, which the lost relay had received; or a broadcast of one
        of them is stable."""
        if stream.last is not None and stream.last.version == event.version:
            round_ = stream.last
        elif event.version > stream.base:
            round_ = self._round(stream, event.version)
        else:
            return
        flight = round_.flights[event.slice]
        if flight.phase is Phase.DONE:
            return
        flight.phase, flight.stable = Phase.DONE, event.header is None
        if event.header is not None:
            flight.sum = (event.header, event.payload)
        round_.left -= 1
        if event.used:
            self._use(Used(event.key, event.slice, event.version), now)
        if round_ is not stream.round or round_.left:
            return
        if self.operations.reads(stream.unit.policy):
            self._receiver.finish(round_, now)
        else:
            stream.base, stream.round = round_.version, None

    # -- from the servers: a Delivery ----------------------------------------------------------

    def sum(self, flight: Flight, header: Header, payload: memoryview | None) -> Iterable[Any]:
        return (SumAbove(flight.round.stream.unit.key, flight.slice.number, header, payload),)

    def stable(self, flight: Flight) -> Iterable[Any]:
        round_ = flight.round
        return (StableAbove(round_.stream.unit.key, flight.slice.number, round_.version),)

    def missing(self, flight: Flight, ranks: tuple[int, ...]) -> Iterable[Any]:
        round_ = flight.round
        return (MissingAbove(round_.stream.unit.key, flight.slice.number, round_.version, ranks),)

    def gone(self, flight: Flight) -> Iterable[Any]:
        round_ = flight.round
        return (GoneAbove(round_.stream.unit.key, flight.slice.number, round_.version),)

    def unasked(self, header: Header) -> None:
        """A broadcast of another machine, or a sum to which a lost relay has contributed."""
        stream = self.operations.stream(header.key)
        if stream is not None and header.version > stream.base:
            self._round(stream, header.version)

    def report(self, round_: UnitRound | None, key: int, index: int, version: int) -> Any:
        unused = round_ is not None and round_.version == version and index in round_.unused
        return peer.RelayReport(key, index, version, version - unused)

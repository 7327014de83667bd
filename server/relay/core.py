"""The upstream half of a relay, which acts as a worker (worker/protocol/core.py). No I/O.

Unlike a worker, it pushes each slice separately, once the local ranks have contributed to it. It
forwards each sum to those ranks and acknowledges it when all have consumed it (L1, L2).
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

from gradsum.proto import data
from gradsum.proto.data import Frame, Header
from gradsum.proto.limits import MAX_RANKS
from gradsum.scheduler.plan.slicing import Slice
from gradsum.server.relay.events import (
    PlanSynced,
    PushPartialSum,
    QueryRound,
    RanksExhausted,
    Reopened,
    SumConsumed,
    UpstreamMissing,
    UpstreamRootLost,
    UpstreamStable,
    UpstreamSum,
)
from gradsum.worker.protocol.core import Core
from gradsum.worker.protocol.delivery import Delivery
from gradsum.worker.protocol.events import Adopt
from gradsum.worker.protocol.phases import Phase, Trigger
from gradsum.worker.protocol.transfers import Flight, Stream, UnitRound


class MachineRound(UnitRound):
    """One version of a tensor or packed buffer on a relay.

    ``parts`` has its partial sums by slice.
    """

    __slots__ = ("parts",)

    def __init__(self, stream: Stream, version: int) -> None:
        super().__init__(stream, version, ())
        self.parts: dict[int, PushPartialSum] = {}

    def build_push(self, slice_: Slice, epoch: int) -> Frame:
        part = self.parts[slice_.number]
        header = Header(
            kind=data.ABSENT if part.payload is None else data.PUSH,
            epoch=epoch,
            key=part.key,
            slice=part.slice,
            version=part.version,
            priority=part.priority,
            encoding=part.encoding,
            exponent=data.STRICT_ORDER if part.is_strict else 0,
            length=len(part.payload or b""),
            members=part.members,
            present=part.present,
            mask=part.mask,
        )
        return Frame(slice_.server, header, part.payload)

    def release_source(self) -> None:
        self.parts.clear()


class RelayCore(Core, Delivery):
    """The client half of a relay, which pushes its machine's sums to the servers as a worker would.

    ``rank`` is the relay's peer ID, and ``options`` are passed to ``Core``.
    """

    immediate = False

    def __init__(self, rank: int, **options: Any) -> None:
        super().__init__(rank, delivery=self, **options)
        self.resumed: set[tuple[int, int]] = set()  # slices taken over from a lost relay
        self._handlers |= {
            PushPartialSum: self._push,
            SumConsumed: self._use,
            QueryRound: self._ask,
            RanksExhausted: self._record_exhausted,
            Reopened: self._reopen,
            PlanSynced: self._ready,
        }

    def _adopt(self, event: Adopt, now: float) -> None:
        peer_ = event.plan.peers.get(self.rank)
        self.operations.ranks = ranks = () if peer_ is None else peer_.ranks
        self.operations.lost = tuple(rank for rank in ranks if rank not in event.plan.members)
        for stream in self.operations.streams.values():
            if not self.operations.concerns(stream.unit.policy):  # all of its ranks are lost
                stream.round = stream.last = None
        before = self.plan
        super()._adopt(event, now)
        if before is not None and self.plan is not before and not event.plan.follows(before):
            self.resumed.clear()  # as an heir, it may take the same slices over again (L8)
        self._forget_unread(self.operations.streams.values())

    def _record_exhausted(self, event: RanksExhausted, now: float) -> None:
        self._declare_absent(event.ranks)
        self._forget_unread(self.operations.streams.values())

    def _forget_unread(self, streams: Iterable[Stream]) -> None:
        """Free the window of a lost rank's pushes if only exhausted ranks could read their sums.

        Servers do not send such sums (E7, F7).
        """
        if self._standing is None or not self.operations.lost:
            return
        absent = {rank % MAX_RANKS for rank in self._standing.ranks}
        readers = set(self.operations.ranks).difference(self.operations.lost, absent)
        for stream in streams:
            if stream.round is not None and not any(map(stream.unit.policy.concerns, readers)):
                stream.round.awaits_sums = False
                self._sender.forget_pushes(stream.round)

    def _ready(self, event: PlanSynced, now: float) -> None:
        """Send failover reports and start transfers, once both sides of the relay have the plan."""
        self._failover.report_all()
        self._open_all(now)

    # -- from the ranks here -------------------------------------------------------------------

    def _push(self, event: PushPartialSum, now: float) -> None:
        """Queue this machine's partial sum of a slice for its server."""
        stream = self.operations.stream(event.key)
        if stream is None or event.version <= stream.base:
            return
        round_ = self._round(stream, event.version)
        flight = round_.flights[event.slice]
        if flight.phase is Phase.HELD:  # otherwise a lost relay has already pushed it
            round_.parts[event.slice] = event
            round_.priority = event.priority
            self._sender.enqueue(flight, Trigger.PUSH)

    def _round(self, stream: Stream, version: int) -> MachineRound:
        """Return the state of a tensor's current sum, creating it for the first slice of a new
        version.
        """
        if not isinstance(stream.round, MachineRound) or stream.round.version < version:
            stream.base, stream.last = version - 1, stream.round or stream.last
            stream.round = MachineRound(stream, version)
            stream.round.pull_due = math.inf  # until a rank here asks
            self._forget_unread((stream,))
        return stream.round

    def _use(self, event: SumConsumed, now: float) -> None:
        stream = self.operations.stream(event.key)
        for round_ in (stream.last, stream.round) if stream is not None else ():
            if round_ is not None and round_.version == event.version:
                flight = round_.flights[event.slice]
                if flight.advance(Trigger.USE):
                    self._sender.acknowledge(flight)

    def _ask(self, event: QueryRound, now: float) -> None:
        """Schedule a status query to the server for a sum that a local rank is waiting for."""
        stream = self.operations.stream(event.key)
        if stream is None or event.version <= stream.base:
            return
        flight = self._round(stream, event.version).flights[event.slice]
        if not stream.writes:
            flight.advance(Trigger.READ)
        flight.round.pull_due = now

    def _reopen(self, event: Reopened, now: float) -> None:
        """Resume a lost relay's slice at the version that the local ranks have reported.

        Slices of the same tensor may resume at different versions.
        """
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
            part = PushPartialSum(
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
        self._failover.report(stream.unit, event.slice)
        self._receiver.replay(event.key, now)

    def _resume_round(self, stream: Stream, event: Reopened, now: float) -> None:
        """Restore a slice that the lost relay had completed.

        Either local ranks have consumed its sum, or all readers have received a local rank's
        broadcast.
        """
        if stream.last is not None and stream.last.version == event.version:
            round_ = stream.last
        elif event.version > stream.base:
            round_ = self._round(stream, event.version)
        else:
            return
        flight = round_.flights[event.slice]
        if not flight.advance(Trigger.SUM):
            return
        round_.left -= 1
        if event.header is None:
            self._receiver.drop_sum(flight)
        else:
            flight.sum = (event.header, event.payload)
        if event.used and flight.advance(Trigger.USE):
            self._sender.acknowledge(flight)
        if round_ is stream.round and not round_.left:
            self._receiver.finish(round_, now)

    # -- from the servers: a Delivery ----------------------------------------------------------

    def sum(self, flight: Flight, header: Header, payload: memoryview | None) -> Iterable[Any]:
        if isinstance(flight.round, MachineRound):
            flight.round.parts.pop(flight.slice.number, None)
        return (UpstreamSum(flight.round.stream.unit.key, flight.slice.number, header, payload),)

    def stable(self, flight: Flight) -> Iterable[Any]:
        round_ = flight.round
        return (UpstreamStable(round_.stream.unit.key, flight.slice.number, round_.version),)

    def missing(self, flight: Flight, ranks: tuple[int, ...]) -> Iterable[Any]:
        round_ = flight.round
        return (
            UpstreamMissing(round_.stream.unit.key, flight.slice.number, round_.version, ranks),
        )

    def gone(self, flight: Flight) -> Iterable[Any]:
        round_ = flight.round
        return (UpstreamRootLost(round_.stream.unit.key, flight.slice.number, round_.version),)

    def handle_unrequested_sum(self, header: Header) -> None:
        """Start tracking a result that this relay did not request.

        It is a broadcast from another machine, or a sum requested by the relay that this one
        replaces.
        """
        stream = self.operations.stream(header.key)
        if stream is not None and header.version > stream.base:
            self._round(stream, header.version)

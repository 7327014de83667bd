"""Handles incoming sums and the servers' control records about slices (I5, S4, S5).

A server sends a sum once per connection and plan version. A sum is therefore dropped only if it is
a duplicate or belongs to an older plan. One that arrives early is buffered, or "parked" (C4).
"""

from __future__ import annotations

from collections.abc import Container
from itertools import chain
from typing import Final

from gradsum.errors import ProtocolError
from gradsum.proto import peer
from gradsum.proto.data import RELEASE, Frame
from gradsum.proto.dtypes import fits
from gradsum.scheduler.plan.levels import speaks_for
from gradsum.worker.protocol.backups import Backups, drop_stale_backups
from gradsum.worker.protocol.delivery import Delivery
from gradsum.worker.protocol.events import Action, Departed, FetchPlan, Reconnect
from gradsum.worker.protocol.operations import Operations, gone_error, refusal_error
from gradsum.worker.protocol.phases import Phase, Trigger
from gradsum.worker.protocol.push_audit import PushAudit
from gradsum.worker.protocol.sender import Sender
from gradsum.worker.protocol.transfers import Flight, UnitRound

_EMPTY: Final = memoryview(b"")


class Receiver:
    """Receives a worker's sums.

    ``parked`` buffers those that arrived early, by key and then by plan version, tensor version and
    slice.
    """

    def __init__(
        self,
        operations: Operations,
        sender: Sender,
        backups: Backups,
        audit: PushAudit,
        counters: dict[str, int],
        actions: list[Action],
        delivery: Delivery,
    ) -> None:
        self.parked: dict[int, dict[tuple[int, int, int], Frame]] = {}
        self.unknown: set[int] = set()  # keys whose sums were parked for lack of a plan or table
        self._operations = operations
        self._sender = sender
        self._backups = backups
        self._audit = audit
        self._counters = counters
        self._actions = actions
        self._delivery = delivery
        self._left: frozenset[int] = frozenset()  # ranks that have left the job
        self._least = 0  # minimum worker count of an elastic job

    def record_departures(self, event: Departed, now: float) -> None:
        """Record that ranks have left, and ask the servers which pending sums still need them.

        Those sums fail when the replies arrive.
        """
        self._backups.guard(event.ranks - self._left, event.ranks)
        self._audit.record_left(event.ranks)
        self._left, self._least = event.ranks, event.least
        self._sender.pulls_all = True
        for stream in self._operations.streams.values():
            if stream.round is not None:
                stream.round.pull_due = stream.round.pull_wait = 0.0

    # -- sums ---------------------------------------------------------------------------------

    def receive_sum(self, frame: Frame, now: float) -> None:
        """Deliver one slice of a sum. Raises ProtocolError if it does not match the plan."""
        header, operations = frame.header, self._operations
        if header.epoch < operations.epoch:  # the server sends it again under the new plan (C5)
            self._counters["ignored"] += 1
            return
        stream = None
        if header.epoch == operations.epoch:
            # For speed, the dictionary is read first. The call creates a stream that is missing.
            stream = operations.streams.get(header.key) or operations.stream(header.key)
        if stream is None:
            self._actions.append(FetchPlan(len(operations.table)))
            self.unknown.add(header.key)
            self._park(frame)
            return
        unit, index = stream.unit, header.slice
        if (
            unit.key != header.key
            or index >= len(unit.slices)
            or unit.slices[index].server != frame.peer
            or not stream.reads
        ):
            raise ProtocolError(
                f"the received frame {header} is a sum that the plan does not expect from this "
                "server"
            )
        payload, length = (
            frame.payload or _EMPTY if header.present else None,
            unit.slices[index].length,
        )
        if header.present and header.length != length and not fits(unit.wire, payload, length):
            raise ProtocolError(
                f"the server sent a sum of the wrong size: {header}, expected {length} bytes",
                tensor=operations.table.name(unit.key),
            )
        if stream.running and not header.version:
            self._backups.keep(stream, header, payload)
            return
        if header.version <= stream.base:
            self._counters["ignored"] += 1
            return
        unsure = (unit.key, index) in operations.unsure
        if stream.round is None and not unsure:
            self._delivery.handle_unrequested_sum(header)
        round_ = stream.round
        if unsure or round_ is None or round_.version != header.version:
            # For a worker, only a broadcast can be ahead of its round.
            if self._delivery.immediate and stream.writes:
                raise ProtocolError(
                    f"the received frame {header} is the sum of a round that has not begun on "
                    "this rank"
                )
            self._park(frame)
            return
        flight = round_.flights[index]
        if flight.phase is Phase.HELD and self._delivery.immediate:
            # The copy from the device would overwrite this sum.
            raise ProtocolError(
                f"the received frame {header} is the sum of a slice that this rank has not pushed",
                tensor=operations.table.name(unit.key),
            )
        if not flight.advance(Trigger.SUM):
            if flight.phase is Phase.FAILED and stream.broadcast:  # the root's relay still had it
                self._sender.acknowledge(flight)
            self._counters["ignored"] += 1
            return
        if stream.running:
            self._audit.record_reply(flight, header)
        self._actions += self._delivery.sum(flight, header, payload)
        counters, link = self._counters, self._sender.links.by_peer.get(frame.peer)
        counters["pulled"] += header.length - frame.saved
        counters["pulled_plain"] += header.length
        if link is not None and link.local:
            counters["pulled_shared"] += header.length
        flight.sum, flight.kept = (header, payload), None
        if stream.last is not None:  # all ranks have used the previous sum to push this one
            self.drop_sum(stream.last.flights[index])
        # A running value is never acknowledged: each rank keeps its last one (R3).
        if self._delivery.immediate and not stream.running and flight.advance(Trigger.USE):
            self._sender.acknowledge(flight)
        round_.left -= 1
        self._sender.links.expect_frames(round_.left)
        if not round_.left:
            self.finish(round_, now)

    def _park(self, frame: Frame) -> None:
        header = frame.header
        self.parked.setdefault(header.key, {})[header.epoch, header.version, header.slice] = frame

    def drop_parked(self, servers: Container[int]) -> None:
        """Drop the early sums that came from these indices, which other processes have now.

        Their senders repeat them on the connection of their new index (C5).
        """
        for key, frames in self.parked.items():
            self.parked[key] = {at: sum_ for at, sum_ in frames.items() if sum_.peer not in servers}

    def replay(self, key: int, now: float) -> None:
        """Process the sums of a tensor that were buffered because they arrived too early."""
        self.unknown.discard(key)
        for _, frame in sorted(self.parked.pop(key, {}).items()):
            if lane := self._sender.links.queue.lanes.get(frame.peer):  # a push may have followed
                lane.unanswered.remove((frame.header.key, frame.header.slice), now)
            try:
                self.receive_sum(frame, now)
            except ProtocolError as error:
                self._actions.append(Reconnect(frame.peer, error))

    def finish(self, round_: UnitRound, now: float) -> None:
        """Complete the operations of a buffer's finished transfer, and start its next one."""
        stream = round_.stream
        stream.base, stream.round = round_.version, None
        stream.last = round_ if round_.unstable and stream.reads else None
        for op in round_.ops:
            self._operations.complete(op)
        round_.release_source()
        if stream.running:
            drop_stale_backups(stream)
        self._sender.open_round(stream, now)
        if self.parked:
            self.replay(stream.unit.key, now)

    # -- stable sums --------------------------------------------------------------------------

    def mark_stable(self, entries: bytes, now: float) -> None:
        """Free the retained sums listed in these RELEASE entries, which all ranks have received."""
        streams = self._operations.streams
        for key, index, version in RELEASE.iter_unpack(entries):
            stream = streams.get(key)
            if stream is None or index >= len(stream.unit.slices):
                continue
            round_ = stream.round if version > stream.base else stream.last
            if round_ is None or round_.version != version:
                continue
            flight = round_.flights[index]
            if stream.reads:
                if self.drop_sum(flight):
                    self._actions += self._delivery.stable(flight)
            elif flight.advance(Trigger.DELIVERED):
                self._actions += self._delivery.stable(flight)
                flight.kept = None
                round_.left -= 1
                self._complete_broadcast(round_)
                if not round_.left and round_ is stream.round:
                    self.finish(round_, now)

    @staticmethod
    def drop_sum(flight: Flight) -> bool:
        """Free the copy of a slice's sum kept for failover. Return False if there is none."""
        if not flight.advance(Trigger.STABLE):
            return False
        round_, flight.sum = flight.round, None
        round_.unstable -= 1
        if not round_.unstable and round_.stream.last is round_:
            round_.stream.last = None
            round_.flights.clear()  # a reference cycle would wait for the garbage collector
        return True

    def _complete_broadcast(self, round_: UnitRound) -> None:
        """Complete a broadcast on its root once the servers have stored all slices."""
        if (
            round_.ops
            and not round_.copied
            and all(f.phase in (Phase.STORED, Phase.STABLE) for f in reversed(round_.flights))
        ):
            for op in round_.ops:
                op.present, op.members = True, 1
                self._operations.complete(op)
            if round_.left:
                round_.keep_source()

    # -- records ------------------------------------------------------------------------------

    def receive_record(
        self, server: int, record: peer.Stored | peer.Open | peer.Resend | peer.Nack
    ) -> None:
        """Handle a control record about a pending slice, if that slice's server sent it (I5)."""
        stream = self._operations.streams.get(record.key)
        round_ = None if stream is None else stream.round
        if type(record) is peer.Open and self._operations.rank in record.missing:
            if (stream := stream or self._operations.stream(record.key)) is not None:
                self._sender.hasten(stream, record.slice, record.version)
            return
        if (
            round_ is None
            or round_.version != record.version
            or not 0 <= record.slice < len(round_.flights)
        ):
            return
        flight, policy = round_.flights[record.slice], round_.stream.unit.policy
        if flight.slice.server != server or flight.phase >= Phase.RECEIVED:
            return
        if type(record) is peer.Nack:
            self._sender.forget_pushes(round_)
        match record:
            case peer.Stored():
                if not round_.stream.reads and flight.advance(Trigger.STORE):
                    self._complete_broadcast(round_)
            case peer.Resend():
                self._sender.enqueue(flight, Trigger.RECOVER)
                self._sender.hasten(round_.stream, record.slice, record.version)
            case peer.Open():
                self._record_missing(flight, record.missing)
            case peer.Nack(reason="gone"):
                self._audit.record_missing_seed((record.key, record.slice))
                self._actions += self._delivery.gone(flight)
                self._operations.abandon(round_, lambda op: gone_error(op, (policy.root,), policy))
            case peer.Nack() as nack:
                self._operations.abandon(round_, lambda op: refusal_error(op, server, nack))

    def _record_missing(self, flight: Flight, missing: tuple[int, ...]) -> None:
        plan = self._operations.plan
        if plan is None:
            return
        ranks = [speaks_for(plan.message, peer_) for peer_ in missing]
        self._actions += self._delivery.missing(flight, tuple(chain.from_iterable(ranks)))
        gone = {rank for group in ranks if self._left.issuperset(group) for rank in group}
        if gone:
            self._audit.record_missing_seed((flight.round.stream.unit.key, flight.slice.number))
            why = gone, flight.round.stream.unit.policy, self._least
            self._operations.fail_round(flight.round, lambda op: gone_error(op, *why))

"""Sender: opens rounds, pushes their slices and acknowledges their sums (V2, S4, S5, C5).

Nothing is retransmitted after a timeout. ``recover`` is the only path that repairs a loss.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from gradsum.proto import data, peer
from gradsum.proto.data import RELEASE, Frame
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.scheduler.transfer.flow_control import Links
from gradsum.scheduler.transfer.queue_presets import Schedule
from gradsum.worker.protocol.operations import Operations
from gradsum.worker.protocol.phases import Phase, Trigger
from gradsum.worker.protocol.stall_scan import StallScan
from gradsum.worker.protocol.transfers import Allocate, Flight, Op, ReturnedSum, Stream, UnitRound

MIN_PRIORITY: Final = -(1 << 62)  # lower than any tensor's: sums that a server waits for go first
PULL_FIRST: Final = 0.25  # seconds without progress before asking who is missing (S5)
PULL_LATEST: Final = 2.0  # upper bound of that interval, which doubles


class Sender:
    """Queues a worker's pushes and acknowledgments on its per-server ``links``."""

    def __init__(
        self,
        operations: Operations,
        counters: dict[str, int],
        allocate: Allocate,
        bounds: Bounds,
        schedule: Schedule,
    ) -> None:
        """Create the send queues. ``allocate`` provides memory for packed buffers."""
        self._operations = operations
        self._counters = counters
        self._allocate = allocate
        self._scan = StallScan(operations)
        self.pulls_all = False  # once a rank has left, since the replies then fail operations
        self._group: tuple[object, ...] = ()  # of the tensors that use the window
        self.links: Links[Flight | ReturnedSum] = Links(
            self._build_frame, bounds, schedule, is_server=False, counters=counters
        )

    def open_round(self, stream: Stream, now: float) -> bool:
        """Start sending a buffer if all its tensors are ready (E8).

        Return whether it started.
        """
        ops = () if stream.round else self._operations.gathered(stream, stream.base + 1)
        if not ops:
            return False
        round_ = stream.round = UnitRound(stream, stream.base + 1, ops)
        round_.pull_due = now + PULL_FIRST
        if stream.writes:
            round_.pack(self._allocate)
            if ops[0].ready is not None:
                self.push_staged(ops[0])
                return True
        for flight in round_.flights:
            if stream.writes:
                self.enqueue(flight, Trigger.PUSH)
            else:
                flight.advance(Trigger.READ)
        return True

    def push_staged(self, op: Op) -> None:
        """Queue the further slices of an operation that have reached the host, if it has a round.

        The others stay ``HELD``, so neither a recovery nor a server's request sends them.
        """
        stream = self._operations.stream(op.key)
        round_ = None if stream is None else stream.round
        if round_ is None or op not in round_.ops:
            return
        for flight in round_.flights[round_.released :]:
            if op.ready is not None and flight.slice.offset + flight.slice.length > op.staged:
                return
            round_.released += 1
            self.enqueue(flight, Trigger.PUSH)

    def hasten(self, stream: Stream, index: int, version: int) -> None:
        """Let a slice pass the window, now or once it is queued: a server waits for it (F3)."""
        round_ = stream.round
        if version <= stream.base or not 0 <= index < len(stream.unit.slices):
            return
        if round_ is None or round_.version != version or round_.flights[index].phase is Phase.HELD:
            stream.awaited[index] = version
        elif (flight := round_.flights[index]).phase is Phase.QUEUED:
            self.links.queue.expedite(flight.slice.server, round_.priority, flight)

    def enqueue(self, flight: Flight, trigger: Trigger) -> None:
        """Queue a tensor slice for sending, if the event ``trigger`` is valid in its state."""
        if flight.advance(trigger):
            round_, queue = flight.round, self.links.queue
            stream = round_.stream
            passes = stream.group != self._group and not self._join_window(flight)
            if stream.awaited and stream.awaited.pop(flight.slice.number, None) == round_.version:
                passes = True
            queue.push(flight.slice.server, round_.priority, flight)
            if passes:
                queue.expedite(flight.slice.server, round_.priority, flight)

    def _join_window(self, flight: Flight) -> bool:
        """Give an empty window to a slice's group, and return whether the slice waits for it.

        The sums of another group may lack ranks that this slice does not need, and no server could
        tell. It therefore waits only behind more urgent slices.
        """
        queue = self.links.queue
        if not self.links.keeps_window or (queue.idle and not queue.unanswered):
            self._group = flight.round.stream.group
            return True
        heap = queue.lanes[flight.slice.server].heap
        if not heap:
            return False
        first_priority, _, _ = heap[0]
        return first_priority < flight.round.priority

    def forget_pushes(self, round_: UnitRound) -> None:
        """Remove the pushes of a round from the window, since their sums will never arrive (F7)."""
        for flight in round_.flights:
            if lane := self.links.queue.lanes.get(flight.slice.server):  # unless it was lost
                name = round_.stream.unit.key, flight.slice.number
                lane.unanswered.remove(name, lane.unanswered.since)

    def return_sum(self, flight: Flight, mask: bytes | None = None) -> None:
        """Queue a received sum for the replacement of a lost server (E4)."""
        self.links.queue.push(flight.slice.server, MIN_PRIORITY, ReturnedSum(flight, mask))

    def acknowledge(self, flight: Flight) -> None:
        """Tell a slice's server that this rank has used its sum (S4)."""
        stream = flight.round.stream
        entry = RELEASE.pack(stream.unit.key, flight.slice.number, flight.round.version)
        self.links.release((flight.slice.server,), entry, stream.broadcast)

    def recover(self, servers: Container[int]) -> None:
        """Resend to these servers the pushes without a sum and unconfirmed acknowledgments (C5)."""
        for stream in self._operations.streams.values():
            for round_ in filter(None, (stream.last, stream.round)):
                round_.pull_due = round_.pull_wait = 0.0
                for flight in round_.flights:
                    if flight.slice.server not in servers:
                        continue
                    if flight.phase is Phase.USED:
                        self.acknowledge(flight)
                    else:
                        self.enqueue(flight, Trigger.RECOVER)

    def pull_stalled(self, now: float) -> None:
        """Ask the servers which ranks each stalled sum waits for, one slice per server (S5)."""
        streams = self._operations.streams
        for stream in streams.values() if self.pulls_all else self._scan.select_streams():
            round_ = stream.round
            if round_ is None or not stream.reads or now < round_.pull_due:
                continue
            if round_.left != round_.left_at_pull:
                round_.left_at_pull = round_.left
                continue
            first: dict[int, int] = {}
            for flight in round_.flights:
                if flight.phase is Phase.SENT or flight.phase is Phase.AWAIT:
                    first.setdefault(flight.slice.server, flight.slice.number)
            for server, index in first.items():
                self.links.tell(server, peer.Pull(stream.unit.key, index, round_.version))
            self._counters["pulls"] += len(first)
            round_.pull_wait = min(max(2 * round_.pull_wait, PULL_FIRST), PULL_LATEST)
            round_.pull_due = now + round_.pull_wait

    def _build_frame(self, server: int, item: Flight | ReturnedSum) -> Frame | None:
        epoch = self._operations.epoch
        if isinstance(item, ReturnedSum):
            if item.flight.sum is None:
                return None
            header, payload = item.flight.sum
            payload = None if payload is None else memoryview(payload)  # it may be condensed
            if item.mask is not None:
                header = header._replace(mask=item.mask)
            return Frame(server, header._replace(kind=data.GIVEN, epoch=epoch), payload)
        round_ = item.round
        if round_.stream.round is not round_ or not item.advance(Trigger.SEND):
            return None
        self._counters["pushes"] += 1
        if item.pushed:
            self._counters["resends"] += 1
        item.pushed = True
        frame = round_.build_push(item.slice, epoch)
        frame.origin, frame.awaits_sum = item, round_.awaits_sums
        if (plan := self._operations.plan) is not None:
            frame.ranks = len(round_.stream.unit.policy.ranks or plan.members) or 1
        return frame

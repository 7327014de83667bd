"""Core: the protocol of one worker, without sockets, clock, threads or torch.

``step(event, now) -> actions`` takes operations, sums and plans, and returns results. After a batch
of events, ``transmit`` returns the pushes to send and ``drain`` the control records. The core
handles plans, connections and the epoch of records. Its parts:

- Operations: pending operations
- UsedServers: the servers that need a connection
- Sender: open rounds and their pushes
- Receiver: sums, and the servers' control records
- Failover and Backups: recovery after the loss of a member
- PushAudit: finds pushes that running values have lost in a recovery
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from gradsum.errors import ProtocolError
from gradsum.proto import data, peer
from gradsum.proto.data import Frame
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import SUM
from gradsum.scheduler.plan.running_values import RECEIPTS
from gradsum.scheduler.plan.table import Table
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.scheduler.transfer.queue_presets import DEFAULT_SCHEDULE, Schedule
from gradsum.scheduler.transfer.savings import name_counters
from gradsum.worker.protocol.backups import Backups
from gradsum.worker.protocol.delivery import Delivery
from gradsum.worker.protocol.events import (
    Abandon,
    Action,
    Adopt,
    Connected,
    Departed,
    Disconnected,
    Extend,
    FailTensor,
    FetchPlan,
    Join,
    Pause,
    Receipts,
    Reconnect,
    Records,
    Resume,
    Staged,
    Submit,
)
from gradsum.worker.protocol.failover import Failover
from gradsum.worker.protocol.operations import Operations, gone_error
from gradsum.worker.protocol.packed_op import PackedOp
from gradsum.worker.protocol.push_audit import PushAudit
from gradsum.worker.protocol.receiver import Receiver
from gradsum.worker.protocol.sender import PULL_FIRST, Sender
from gradsum.worker.protocol.transfers import Allocate, Op, private
from gradsum.worker.protocol.used_servers import UsedServers


class Core:
    """The state machine for all transfers between this rank and the servers."""

    def __init__(
        self,
        rank: int,
        *,
        bounds: Bounds,
        heartbeat: float,
        allocate: Allocate = private,
        schedule: Schedule = DEFAULT_SCHEDULE,
        delivery: Delivery | None = None,
    ) -> None:
        """Create the transfer state machine. It sends nothing until it receives a plan.

        ``bounds`` limits the bytes in flight from each server, ``heartbeat`` is the ping interval
        in seconds, and ``allocate`` provides memory for packed buffers.
        """
        self.rank = rank
        payloads = *name_counters("pushed"), *name_counters("pulled")
        self.counters = dict.fromkeys((*payloads, "pushes", "resends", "pulls", "ignored"), 0)
        self._actions: list[Action] = []
        self.operations = Operations(rank, self._actions)
        self._sender = Sender(self.operations, self.counters, allocate, bounds, schedule)
        self.links = self._sender.links
        self.uplink = self.links.uplink
        self._servers = UsedServers(rank, self.links)
        self.operations.on_first_use = self._servers.add_unit
        self.audit = PushAudit(self.operations, self._actions)
        self._failover = Failover(self.operations, self._sender, self._servers, self.audit)
        self._backups = Backups(self.operations, self.links, self.audit)
        self._receiver = Receiver(
            self.operations,
            self._sender,
            self._backups,
            self.audit,
            self.counters,
            self._actions,
            delivery or Delivery(),
        )
        self._heartbeat = heartbeat
        self._ping_due = self._pull_due = 0.0
        self._pings: dict[int, float] = {}  # by server: when its unanswered ping was sent
        self._pending_plan: Adopt | None = None  # waits for missing entries of the tensor table
        self._early: list[Records] = []  # requests of servers that have a newer plan
        self._standing: peer.Standing | None = None
        self._handlers: dict[type, Callable[[Any, float], None]] = {
            Submit: self._submit,
            Staged: self._staged,
            Frame: self._receive_frame,
            Records: self._receive_records,
            Connected: self._connected,
            Disconnected: self._disconnected,
            Adopt: self._adopt,
            Extend: self._extend,
            Departed: self._receiver.record_departures,
            Receipts: self.audit.record_receipts,
            FailTensor: self._fail_tensor,
            Abandon: self._abandon,
            Pause: lambda event, now: self.operations.pause(),
            Resume: self._resume,
            Join: lambda event, now: self._declare_absent((rank,)),
        }

    @property
    def plan(self) -> Plan | None:
        """The current plan, or None before the first one arrives."""
        return self.operations.plan

    @property
    def table(self) -> Table:
        """This worker's copy of the table of registered tensors."""
        return self.operations.table

    def step(self, event: Any, now: float) -> list[Action]:
        """Process one event and return the actions that the caller must execute, in order."""
        self._handlers[type(event)](event, now)  # for speed, a table instead of ``match``
        actions = self._actions[:]
        self._actions.clear()
        return actions

    def describe(self) -> dict[str, float]:
        """Return transfer statistics for heartbeats."""
        receipts = {RECEIPTS: self.audit.receipts} if self.table.running else {}
        return self.counters | self.links.describe() | receipts

    def transmit(self, now: float) -> list[Frame]:
        """Return the data frames that are ready to be sent to the servers."""
        return self.links.transmit(now)

    def drain(self, now: float) -> dict[int, list[Any]]:
        """Return the control records to send now, by server. Call it after ``transmit``."""
        if now >= self._pull_due:
            self._pull_due = now + PULL_FIRST
            self._sender.pull_stalled(now)
        if now >= self._ping_due:
            self._ping_due = now + self._heartbeat
            for server in self.links.by_peer:
                self.links.tell(server, peer.Ping())
                self._pings.setdefault(server, now)
        return self.links.drain(now)

    def next_deadline(self) -> float:
        """Return when to call ``transmit`` and ``drain`` at the latest, in monotonic seconds."""
        return min(self.links.due, self._pull_due, self._ping_due)

    def is_drained(self) -> bool:
        """Return whether this rank can leave: nothing is pending, and no peer needs its data."""
        return not self._failover.unanswered and self.operations.is_drained()

    # -- operations ---------------------------------------------------------------------------

    def _submit(self, event: Submit, now: float) -> None:
        event.op.since = now
        if not self.operations.hold(event.op):
            self._take(event.op, now)

    def _staged(self, event: Staged, now: float) -> None:
        op = event.op
        if event.nbytes is None:
            op.ready = None
        else:
            op.staged = event.nbytes
        if op.staged:
            self._sender.push_staged(op)
        self._open_round(op.key, now)
        for part in op.parts if isinstance(op, PackedOp) else ():
            self._staged(Staged(part), now)

    def _take(self, op: Op, now: float) -> None:
        if isinstance(op, PackedOp) and not op.fits(self.operations.layout):
            for part in op.split(self.table):
                self._take(part, now)
            return
        self.operations.take(op)
        stream = self.operations.stream(op.key)
        if stream is not None and stream.round is not None and stream.round.error is not None:
            self.operations.fail(op, stream.round.error(op))
            return
        if stream is not None and not (stream.broadcast and self._fail_if_root_lost(op)):
            self._open_round(op.key, now)

    def _open_round(self, key: int, now: float) -> None:
        stream = self.operations.stream(key)
        if stream is not None and self._sender.open_round(stream, now) and self._receiver.parked:
            self._receiver.replay(stream.unit.key, now)

    def _open_all(self, now: float) -> None:
        """Start every transfer whose inputs are ready, and process sums that arrived early."""
        for key in self.operations.keys():
            self._open_round(key, now)
        for key in list(self._receiver.parked):
            self._receiver.replay(key, now)

    def _fail_if_root_lost(self, op: Op) -> bool:
        """Fail a broadcast whose root rank has left the job, and return whether it was failed.

        The tensor's oldest outstanding broadcast is not failed, since the servers may already have
        the root's data (E3).
        """
        plan, stream = self.plan, self.operations.stream(op.key)
        if plan is None or stream is None or stream.unit.policy.kind == SUM:
            return False
        root = stream.unit.policy.root
        if root in plan.members or op.version == stream.base + 1:
            return False
        self.operations.fail(op, gone_error(op, (root,)))
        return True

    def _fail_tensor(self, event: FailTensor, now: float) -> None:
        for op in self.operations.waiting():
            if op.name == event.name:
                self.operations.fail(op, event.error)

    def _abandon(self, event: Abandon, now: float) -> None:
        """Give up sums. The servers keep their open rounds until the next planned epoch (E1)."""
        operations = self.operations
        for op in operations.waiting():
            if not op.name.startswith(event.prefixes):
                continue
            operations.abandoned_keys.add(op.key)
            stream = operations.streams.get(op.key)
            if stream is not None and stream.round is not None:
                self._sender.forget_pushes(stream.round)
                operations.abandon(stream.round, lambda _: event.error)
                stream.round.release_source()
            operations.fail(op, event.error)

    # -- plan and table -----------------------------------------------------------------------

    def _adopt(self, event: Adopt, now: float) -> None:
        """Switch tensor transfers to a new plan.

        Transfers in flight continue if a lost member forced the change, and restart if it was
        scheduled.
        """
        plan, operations, before = event.plan, self.operations, self.operations.plan
        if plan.epoch <= operations.epoch:
            return  # a duplicate; Resume ends an aborted fence
        if plan.message.packed > len(operations.table):  # its packing names keys not known here
            self._pending_plan = event
            self._actions.append(FetchPlan(len(operations.table)))
            return
        operations.plan, operations.epoch = plan, plan.epoch
        self.audit.record_plan(plan, before)
        self._receiver.drop_parked(self._servers.follow(plan, before))
        if before is not None and plan.follows(before):
            if before.message.lost != plan.message.lost:
                operations.layout = plan.layout(operations.table)
                self.audit.record_moves()
                self._failover.redirect()
                self._servers.add_heirs(stream.unit for stream in operations.streams.values())
            self._recover(set(plan.alive))
            self._failover.report_all()
            self._backups.guard(before.members.keys() - plan.members.keys(), frozenset())
            self._open_all(now)
        else:
            operations.layout = plan.layout(operations.table)
            self.audit.record_moves()
            if plan.reopens and before is not None:
                self._standing = None
            operations.streams.clear()
            self._failover.clear()
            self._recover(set(plan.alive))
            self._failover.report_all()
            for op in operations.waiting():
                self._fail_if_root_lost(op)
            self._resume(Resume(), now)
        early, self._early = self._early, []
        for records in early:
            self._receive_records(records, now)

    def _extend(self, event: Extend, now: float) -> None:
        operations = self.operations
        if event.start > len(operations.table):
            self._actions.append(FetchPlan(len(operations.table)))
            return
        known = len(operations.table)
        operations.table.extend(event.start, event.specs)
        if operations.layout is not None:
            operations.layout.extend()
            self.audit.record_moves()
        coming, self._pending_plan = self._pending_plan, None
        if coming is not None:
            self._adopt(coming, now)
        self._failover.report_all()
        for key in filter(operations.is_pending, range(known, len(operations.table))):
            self._open_round(key, now)
        for key in sorted(self._receiver.unknown):
            self._receiver.replay(key, now)

    def _resume(self, event: Resume, now: float) -> None:
        for op in self.operations.resume():
            self._take(op, now)
        self._open_all(now)

    # -- connections --------------------------------------------------------------------------

    def _connected(self, event: Connected, now: float) -> None:
        self.links.restart(
            event.server, connected=True, local=event.local, condensing=event.condensing
        )
        self.links.by_peer[event.server].lane.clear()
        self._pings.pop(event.server, None)
        self._recover({event.server})

    def _disconnected(self, event: Disconnected, now: float) -> None:
        self.links.restart(event.server, connected=False)

    def _recover(self, servers: set[int]) -> None:
        """Resend what these servers have not answered, after a reconnect or a new plan (C5)."""
        self._sender.recover(servers)
        self._failover.recover(servers)
        self._backups.request(servers)
        self._send_standing(servers)

    def _declare_absent(self, ranks: tuple[int, ...]) -> None:
        self._standing = peer.Standing(ranks)
        self._send_standing(set(self.links.by_peer))

    def _send_standing(self, servers: set[int]) -> None:
        if self._standing is None:
            return
        self._servers.add_all()  # any of them may wait for these ranks
        for server in servers:
            self.links.tell(server, self._standing)

    # -- messages -----------------------------------------------------------------------------

    def _receive_frame(self, frame: Frame, now: float) -> None:
        try:
            if frame.header.kind != data.SUM:
                raise ProtocolError(
                    f"the server sent an unexpected frame: {frame.header}, expected a SUM frame"
                )
            self.links.receive(frame, now)
            if frame.releases and frame.header.epoch == self.operations.epoch:
                self._receiver.mark_stable(frame.releases, now)
            self._receiver.receive_sum(frame, now)
        except ProtocolError as error:
            self._actions.append(Reconnect(frame.peer, error))

    def _receive_records(self, event: Records, now: float) -> None:
        """Handle a server's control message.

        Replies for another plan version are dropped, since requests are resent after a plan change
        (C5). An early Fetch is kept for later.
        """
        server, epoch = event.server, self.operations.epoch
        try:
            for record in event.records:
                if type(record) is peer.Credit:
                    self.links.apply_grant(server, record)
                elif type(record) is peer.Ping:
                    if (sent := self._pings.pop(server, None)) is not None:
                        self.links.record_latency(server, now - sent)
                    self.links.record_onward_trip(record.onward)
                    self.links.check_progress(server, now)
                elif event.epoch == epoch:
                    self._receive_record(server, record, now)
                elif event.epoch > epoch and type(record) is peer.Fetch:
                    self._early.append(Records(server, event.epoch, (record,)))
        except ProtocolError as error:
            self._actions.append(Reconnect(server, error))

    def _receive_record(self, server: int, record: Any, now: float) -> None:
        match record:
            case peer.Release():
                self._receiver.mark_stable(record.entries, now)
            case peer.Stored() | peer.Open() | peer.Resend() | peer.Nack():
                self._receiver.receive_record(server, record)
            case peer.Reported():
                self._failover.confirm_report(server, record)
            case peer.Fetch():
                self._failover.answer_fetch(server, record)
            case peer.Standing():
                pass  # the server's confirmation, for which nothing waits
            case _:
                raise ProtocolError(
                    f"the server sent an unexpected {type(record).__name__} record, which a "
                    "worker does not accept on an established connection"
                )

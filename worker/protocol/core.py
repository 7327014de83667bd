"""Core: the protocol of one worker, without sockets, clock, threads or torch.

``step(event, now) -> actions``: operations go in, pushes and results come out. The core is made of

- Operations: what this rank has handed over, under the present plan
- Sender: pushes in flight, with their credit and timers
- Receiver: sums, and what servers say
- Failover: the same rounds under a new plan, when members are lost

and this file says what events do, and how a plan comes into force.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from gradsum.proto import peer
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import SUM
from gradsum.scheduler.plan.table import Table
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.scheduler.transfer.queue_presets import OURS, Schedule
from gradsum.worker.protocol.delivery import Delivery
from gradsum.worker.protocol.events import (
    Action,
    Adopt,
    Complete,
    Connected,
    Deliver,
    Departed,
    Extend,
    Fail,
    FailTensor,
    FetchPlan,
    Join,
    Linked,
    Pause,
    Reconnect,
    Records,
    Resume,
    SendAttach,
    SendPush,
    Settle,
    Staged,
    Submit,
    SumFrame,
    Tick,
)
from gradsum.worker.protocol.failover import Failover
from gradsum.worker.protocol.link_state import Links
from gradsum.worker.protocol.operation_errors import gone_error
from gradsum.worker.protocol.operations import Operations
from gradsum.worker.protocol.packed_op import PackedOp
from gradsum.worker.protocol.receiver import Receiver
from gradsum.worker.protocol.rounds import RTO_FLOOR, Allocate, Op, Phase, private
from gradsum.worker.protocol.sender import Sender

__all__ = [
    "Action",
    "Adopt",
    "Complete",
    "Connected",
    "Core",
    "Deliver",
    "Departed",
    "Extend",
    "Fail",
    "FailTensor",
    "FetchPlan",
    "Join",
    "Pause",
    "Reconnect",
    "Records",
    "Resume",
    "SendAttach",
    "SendPush",
    "Settle",
    "Staged",
    "Linked",
    "Submit",
    "SumFrame",
    "Tick",
]


class Core:
    """All that is in flight between this rank and the servers."""

    def __init__(
        self,
        rank: int,
        incarnation: int,
        token: bytes,
        *,
        bounds: Bounds,
        heartbeat: float,
        home: str = "",
        probe: bytes = b"",
        allocate: Allocate = private,
        schedule: Schedule = OURS,
        delivery: Delivery | None = None,
    ) -> None:
        """bounds: what each server may have in flight to this worker; heartbeat: in seconds;
        home, probe: what Attach says of this process's shared memory; allocate: memory of packed
        buffers."""
        self.rank = rank
        self.incarnation = incarnation
        self.token = token
        self.counters = dict.fromkeys(
            ("pushed", "pulled", "pushes", "resends", "pulls", "ignored"), 0
        )
        self.links = Links(peer.Attach(token, home, probe), bounds, heartbeat)
        self._actions: list[Action] = []
        self.operations = Operations(rank, incarnation, self._actions)
        self._sender = Sender(
            self.operations, self.links, self.counters, self._actions, allocate, schedule
        )
        self.uplink = self._sender.uplink
        self._delivery = delivery or Delivery()
        self._failover = Failover(self.operations, self._sender, self.links, self._delivery)
        self._receiver = Receiver(
            self.operations,
            self._sender,
            self._failover,
            self.links,
            self.counters,
            self._actions,
            self._delivery,
        )
        self._coming: Adopt | None = None  # a plan that names tensors which are not known here yet
        self._handlers: dict[type, Callable[[Any, float], None]] = {
            Submit: self._submit,
            Staged: self._staged,
            SumFrame: self._receiver.sum,
            Records: self._receiver.records,
            Connected: self._connected,
            Adopt: self._adopt,
            Extend: self._extend,
            Departed: self._receiver.departed,
            FailTensor: self._fail_tensor,
            Pause: lambda event, now: self.operations.pause(),
            Resume: self._resume,
            Join: lambda event, now: self.links.join(peer.Standing()),
            Settle: self._settle,
            Tick: self._tick,
        }

    @property
    def plan(self) -> Plan | None:
        """The plan in force."""
        return self.operations.plan

    @property
    def table(self) -> Table:
        """The tensors that this worker knows."""
        return self.operations.table

    def step(self, event: Any, now: float) -> list[Action]:
        """Take one event; the actions are to be carried out in order."""
        self._handlers[type(event)](event, now)
        self._sender.depart(now)
        actions = self._actions[:]
        self._actions.clear()
        return actions

    def describe(self, worked: float) -> dict[str, float]:
        """The counters for heartbeats; worked: processor time of this thread."""
        return self.counters | self._sender.describe(worked)

    def drain(self, now: float) -> dict[int, list[Any]]:
        """Control records per server that are to be sent now."""
        return self.links.drain(now)

    def next_deadline(self) -> float:
        """When Tick and drain are due."""
        return min(
            self._sender.next_deadline(),
            self.links.next_deadline(),
            self._failover.due,
            self._failover.spares.due,
        )

    def settled(self) -> bool:
        """Whether no other member depends on this rank any more."""
        return not self._failover.reporting and self.operations.settled()

    # -- operations ---------------------------------------------------------------------------

    def _submit(self, event: Submit, now: float) -> None:
        event.op.since = now
        if not self.operations.hold(event.op):
            self._take(event.op, now)

    def _staged(self, event: Staged, now: float) -> None:
        event.op.ready = None
        self._sender.open(event.op.key, now)
        for part in event.op.parts if isinstance(event.op, PackedOp) else ():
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
        if not self._hopeless(op):
            self._sender.open(op.key, now)
        if stream is not None and stream.early and stream.round is not None:
            early, stream.early = stream.early, {}
            for event in early.values():
                self._receiver.sum(event, now)

    def _hopeless(self, op: Op) -> bool:
        """Fail a broadcast whose root is gone (E3), unless its turn is now: the servers may have
        what the root has pushed before."""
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

    # -- plan and table -----------------------------------------------------------------------

    def _adopt(self, event: Adopt, now: float) -> None:
        """Clocks start at the fence's versions; what is open is pushed again under the new plan."""
        plan, operations = event.plan, self.operations
        if operations.plan is not None and plan.epoch <= operations.plan.epoch:
            return  # repeated; an aborted fence ends by Resume
        if plan.message.packed > len(operations.table):  # its packing names keys not known here
            self._coming = event
            self._actions.append(FetchPlan(len(operations.table)))
            return
        if plan.follows(operations.plan):
            self._failover.succeed(plan, now)
            return
        operations.plan = plan
        operations.layout = plan.layout(operations.table)
        operations.streams.clear()
        self._sender.clear()
        self._failover.clear()
        self.links.adopt(plan, now)
        self._failover.meet(plan)
        self._failover.move(now)
        for op in operations.waiting():
            self._hopeless(op)
        self._resume(Resume(), now)

    def _extend(self, event: Extend, now: float) -> None:
        operations = self.operations
        if event.start > len(operations.table):
            self._actions.append(FetchPlan(len(operations.table)))
            return
        operations.table.extend(event.start, event.specs)
        if operations.layout is not None:
            operations.layout.extend()
        coming, self._coming = self._coming, None
        if coming is not None:
            self._adopt(coming, now)
        self._failover.move(now)
        self._sender.open_all(now)

    def _resume(self, event: Resume, now: float) -> None:
        for op in self.operations.resume():
            self._take(op, now)
        self._sender.open_all(now)

    # -- connections and time -----------------------------------------------------------------

    def _connected(self, event: Connected, now: float) -> None:
        """A new connection: what was in flight on the old one is lost (F1)."""
        server = event.server
        if self.plan is not None and server in self.plan.dead:
            return
        for flight in self.links.connected(server, event.generation, event.local, now):
            if flight.phase is Phase.SENT and self._sender.current(flight):
                self._sender.enqueue(flight)
        self._failover.connected(server)
        self._sender.connect(server, event.generation)
        self._actions.append(SendAttach(server, event.generation))
        for flight in self.operations.flights():
            if flight.phase is Phase.AWAIT and flight.slice.server == server:
                self._sender.timers.arm(flight, now, RTO_FLOOR)

    def _settle(self, event: Settle, now: float) -> None:
        for stream in self.operations.streams.values():
            if stream.last is not None:
                stream.ack_rto = RTO_FLOOR
                self._sender.acknowledge(stream, now)

    def _tick(self, event: Tick, now: float) -> None:
        self._failover.repeat(now)
        for server in self.links.stale(now):
            self._actions.append(SendAttach(server, self.links.generation(server)))
        self._sender.tick(now)

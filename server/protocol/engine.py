"""Engine: the protocol of one shard, without sockets, clock or threads (S1-S7, F1-F6, E7).

``step(event, now) -> actions``. Data frames and control records come in as events, which the shard
has bound to a rank. Sums, and requests for the plan, go out as actions. Control records are
collected; ``drain`` returns them at the end of a batch, for one envelope per worker.

Nothing is served before a plan names this server's incarnation (I4). The engine itself handles what
concerns all parts: plans, connections, and the epoch of records. Its parts are:

- ShardState: plan, tensor table and slots;
- Rounds: takes pushes until a sum is complete;
- Egress: keeps a sum until all readers have it;
- Takeover: opens slices of lost servers;
- Flow: decides how much workers may send; Outbox collects the records to them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from gradsum.errors import ProtocolError
from gradsum.proto import peer
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.table import Table
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.scheduler.transfer.queue_presets import OURS, Schedule
from gradsum.server.protocol.egress import Egress
from gradsum.server.protocol.events import (
    Action,
    Adopt,
    Attached,
    Event,
    Extend,
    FetchPlan,
    Frame,
    FromAbove,
    Parted,
    Records,
    Reset,
    SendSum,
    Tick,
)
from gradsum.server.protocol.flow import Flow
from gradsum.server.protocol.level import Level
from gradsum.server.protocol.link_share import LinkShare
from gradsum.server.protocol.outbox import Outbox
from gradsum.server.protocol.rounds import Rounds
from gradsum.server.protocol.shard_state import ShardState
from gradsum.server.protocol.slot import Parking
from gradsum.server.protocol.takeover import Takeover
from gradsum.server.reduce.adder import Adder

__all__ = [
    "Action",
    "Adopt",
    "Attached",
    "Engine",
    "Event",
    "Extend",
    "FetchPlan",
    "Frame",
    "Records",
    "Reset",
    "SendSum",
    "Tick",
]


class Engine:
    """One shard's part in a job. ``Reset`` clears everything except the counters."""

    def __init__(
        self,
        *,
        bounds: Bounds,
        park_bytes: int,
        heartbeat: float,
        adder: Adder,
        schedule: Schedule = OURS,
        level: Callable[[ShardState], Level] = Level,
        link: LinkShare | None = None,
    ) -> None:
        """park_bytes: memory for frames that cannot be added yet; heartbeat: seconds between
        repeated grants; level: what complete rounds mean."""
        self._make_level, self._schedule, self._link = level, schedule, link
        self._bounds, self._park_bytes = bounds, park_bytes
        self._heartbeat, self._adder = heartbeat, adder
        self.counters = {
            "pushes": 0,
            "duplicates": 0,
            "sums": 0,
            "bytes_in": 0,
            "bytes_out": 0,
            "parked": 0,
            "stale": 0,
            "rejected": 0,
            "unmapped": 0,
            "corrupt": 0,
        }
        self._reset()

    def _reset(self) -> None:
        self._state = ShardState()
        self._flow = Flow(self._bounds, self._heartbeat, self._link)
        self._outbox = Outbox(self._flow)
        self._level = level = self._make_level(self._state)
        self._egress = Egress(
            self._state,
            level,
            self._outbox.tell,
            self._schedule,
            self.counters["bytes_out"],
            self._link,
        )
        self._takeover = Takeover(self._state, level, self._outbox.tell)
        self._rounds = Rounds(
            self._state,
            level,
            self._flow,
            self._egress,
            self._takeover,
            tell=self._outbox.tell,
            fetch=self._fetch,
            adder=self._adder,
            parking=Parking(self._park_bytes),
            counters=self.counters,
        )
        self._coming: Adopt | None = None
        self._actions: list[Action] = []

    # -- interface ---------------------------------------------------------------------------

    @property
    def plan(self) -> Plan | None:
        """The plan in force."""
        return self._state.plan

    @property
    def epoch(self) -> int:
        """Epoch of the plan in force, 0 before the first."""
        return self._state.epoch

    @property
    def state(self) -> ShardState:
        """Plan, table and slots."""
        return self._state

    @property
    def table(self) -> Table:
        """The known part of the tensor table."""
        return self._state.table

    def info(self, worked: float = 0.0) -> dict[str, Any]:
        """Counters and measurements, for the status and for plans; worked: see ``Uplink``."""
        return self.counters | self._egress.describe(worked)

    def step(self, event: Event, now: float) -> list[Action]:
        """Take one event; the actions are to be carried out in order.

        Raises ProtocolError for a frame that breaks the protocol; the engine is unchanged then.
        """
        match event:
            case Frame():
                self._rounds.arrived(event, now)
            case Records():
                self._records(event, now)
            case Attached():
                self._attached(event, now)
            case Adopt():
                self._adopt(event, now)
            case Extend():
                self._extend(event, now)
            case Reset():
                self._reset()
            case Tick():
                self._takeover.repeat(now)
            case FromAbove():
                self._level.take(event, self._rounds.conclude, self._egress.settle)
            case Parted():
                self._rounds.part(event.ranks, now)
        self._actions += self._outbox.answer(self._egress.leave(now, isinstance(event, Tick)))
        self.counters["bytes_out"] = self._egress.nbytes
        actions, self._actions = [*self._actions, *self._level.actions], []
        self._level.actions.clear()
        return actions

    def drain(self, now: float) -> dict[int, list[Any]]:
        """The control records to send now by rank, grants and heartbeats included."""
        return self._outbox.drain(now)

    def pressing(self, now: float) -> bool:
        """Whether a worker waits for a record. Receipts and stable notes do not count: they may be
        collected for a while."""
        return self._outbox.pressing(now)

    @property
    def waiting(self) -> bool:
        """Whether ``drain`` has records to return."""
        return self._outbox.waiting

    def next_deadline(self, now: float) -> float:
        """When Tick and drain are due."""
        return min(
            self._outbox.next_deadline(now),
            self._takeover.next_deadline(),
            self._egress.next_deadline(),
        )

    def owns(self, rank: int, incarnation: int, token: bytes) -> bool:
        """Whether the plan has this member with this token (I2)."""
        plan = self.plan
        return (
            plan is not None
            and rank in plan.peers
            and plan.incarnation(rank) == incarnation
            and plan.tokens.get(rank) == token
        )

    # -- connections -------------------------------------------------------------------------

    def _attached(self, event: Attached, now: float) -> None:
        if self._flow.attach(event.rank, event.generation):
            self._egress.open(event)
        if event.unpacks:
            self._outbox.tell(event.rank, peer.Unpacks())
        self._outbox.tell(event.rank, peer.Attached(event.generation, event.local))
        self._outbox.tell(event.rank, self._flow.grant(event.rank, now))

    # -- plan and table ----------------------------------------------------------------------

    def _adopt(self, event: Adopt, now: float) -> None:
        if self.plan is not None and event.plan.epoch <= self.plan.epoch:
            return
        if event.plan.message.packed > len(self.table):  # its packing names unknown keys (E8)
            self._coming = event
            self._fetch()
            return
        if event.plan.follows(self.plan):
            self._succeed(event, now)
            return
        self._let_go(self._state.adopt(event.plan, event.index))
        self._flow.resize(event.plan.message.slice_bytes, event.plan.message.window)
        self._egress.clear()
        self._takeover.clear()
        self._level.renew()
        self._rounds.renew()
        self._rounds.replay(now)

    def _succeed(self, event: Adopt, now: float) -> None:
        """A forced epoch: ranks are gone, and rounds continue without them (E2, E3). What a lost
        relay has pushed and is owed stays with its place, for its successor."""
        gone = self._state.succeed(event.plan)
        self._let_go(gone)
        for peer_ in gone & event.plan.peers.keys():
            self._egress.expect(peer_)
        self._rounds.dismiss(now)
        self._rounds.replay(now)

    def _let_go(self, gone: set[int]) -> None:
        """Forget lost processes: the next process with their rank starts without credit and
        progress (F1, F2)."""
        for rank in gone:
            self._flow.detach(rank)
            self._egress.close(rank)
            self._outbox.close(rank)

    def _extend(self, event: Extend, now: float) -> None:
        if event.start > len(self.table):
            self._fetch()
            return
        self._state.extend(event.start, event.specs)
        coming, self._coming = self._coming, None
        if coming is not None:
            self._adopt(coming, now)
        self._rounds.replay(now)

    def _fetch(self) -> None:
        """Request a plan or table that this shard does not have yet."""
        self._actions.append(FetchPlan(len(self.table)))

    # -- records -----------------------------------------------------------------------------

    def _records(self, event: Records, now: float) -> None:
        rank = event.rank
        for record in event.records:
            match record:
                case peer.Credit():
                    self._egress.grant(rank, record, now)
                case peer.Pull() | peer.Ack():
                    self._asked(event, record, now)
                case peer.Report() | peer.RelayReport():
                    self._reported(event, record, now)
                case peer.Released():
                    slot = self._state.slots.get((record.key, record.slice))
                    if slot is not None:
                        self._takeover.released(slot, record.version)
                case peer.Standing():
                    self._outbox.tell(rank, peer.StandingSeen())
                    self._standing(rank, {rank}, now)
                case peer.AbsentFrom():
                    self._outbox.tell(rank, peer.AbsentFromSeen(record.ranks))
                    self._standing(rank, set(record.ranks), now)
                case peer.Ping():
                    pass
                case _:
                    raise ProtocolError(f"worker {rank} sent {type(record).__name__}")

    def _asked(self, event: Records, record: peer.Pull | peer.Ack, now: float) -> None:
        plan = self.plan
        if plan is None or event.epoch > plan.epoch:
            self._fetch()
        elif event.epoch < plan.epoch:
            name = (record.key, record.slice, record.version)
            self._outbox.tell(event.rank, peer.Nack(*name, "epoch", plan.epoch))
        else:
            self._egress.asked(event.rank, record, now)

    def _reported(self, event: Records, record: peer.Report | peer.RelayReport, now: float) -> None:
        """A rank reports its progress on a slice of a lost server, again under each new plan."""
        plan = self.plan
        if plan is None or event.epoch > plan.epoch:
            self._fetch()
        if plan is not None and event.epoch == plan.epoch:
            self._takeover.reported(event.rank, record, now)

    def _standing(self, sender: int, ranks: set[int], now: float) -> None:
        """Ranks have joined (E7): open rounds continue without them, and they read no more sums."""
        if not ranks <= self._state.joined:
            self._state.join(ranks)
            self._level.joined()
            self._rounds.standing(sender, now)

"""Engine: the protocol of one server process, without sockets, clock or threads.

The engine dispatches events. To see how a server sums, which is BytePS's algorithm, read rounds.py.

``step(event, now) -> actions`` takes the frames and records of attached workers, and the
coordinator's events. After each batch, ``transmit`` returns the sums to send and ``drain`` the
control records. The engine itself handles plans, connections and the epoch of records. It uses:

- ServerState: plan, tensor table and slots;
- Rounds: accumulates pushes until a sum is complete;
- Egress: keeps a sum until all readers have it;
- Takeover: recovers the slices of lost servers;
- Backlog: keeps messages that arrive before their plan;
- Links: flow control.
"""

from __future__ import annotations

import hmac
import math
from collections.abc import Callable
from typing import Any, Final

from gradsum.errors import ProtocolError
from gradsum.proto import peer
from gradsum.proto.control import SETTLED
from gradsum.proto.data import Frame
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.table import Table
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.scheduler.transfer.queue_presets import DEFAULT_SCHEDULE, Schedule
from gradsum.scheduler.transfer.savings import name_counters
from gradsum.server.protocol.backlog import Backlog
from gradsum.server.protocol.egress import Egress
from gradsum.server.protocol.events import (
    Action,
    Adopt,
    Attached,
    Detached,
    Disconnect,
    Event,
    Extend,
    FetchPlan,
    FromUpstream,
    Parted,
    Records,
    Reset,
)
from gradsum.server.protocol.inheritance import replace_peers
from gradsum.server.protocol.level import Level
from gradsum.server.protocol.link_share import RETRY, LinkShare
from gradsum.server.protocol.rounds import Rounds
from gradsum.server.protocol.server_state import ServerState
from gradsum.server.protocol.slot import ByteBudget
from gradsum.server.protocol.takeover import Takeover
from gradsum.server.reduce.adder import Adder

COUNTERS: Final = (
    "pushes",
    "duplicates",
    "sums",
    *name_counters("bytes_in"),
    *name_counters("bytes_out"),
    "parked",
    "stale",
    "rejected",
    "unmapped",
    "corrupt",
)


class Engine:
    """The protocol state machine of one server process. ``Reset`` clears all but the counters."""

    def __init__(
        self,
        *,
        bounds: Bounds,
        park_bytes: int,
        adder: Adder,
        schedule: Schedule = DEFAULT_SCHEDULE,
        level: Callable[[ServerState], Level] = Level,
        link: LinkShare | None = None,
        defers: bool = False,
    ) -> None:
        """Create a server's protocol state machine, which sums nothing until it receives a plan.

        Args:
            bounds: Flow control limits.
            park_bytes: Memory budget for frames that cannot be added yet.
            adder: Creates the accumulators.
            schedule: Transfer queue preset.
            level: Creates the handler of completed rounds, which differs on a relay.
            link: Bandwidth arbiter shared with the servers of other jobs.
            defers: Leave the condensing of sums to the transport, unless ``link`` needs their size.
        """
        self._make_level, self._schedule, self._link = level, schedule, link
        self._bounds, self._park_bytes, self._adder = bounds, park_bytes, adder
        self._defers = defers and link is None
        self.counters = dict.fromkeys(COUNTERS, 0)
        self.onward_trip = 0.0  # on a relay, the round trip to its farthest server
        self._reset()

    def _reset(self) -> None:
        self.state = state = ServerState()
        self._level = level = self._make_level(state)
        self._actions = level.actions
        self._parking = ByteBudget(self._park_bytes)
        self._backlog = Backlog(self._parking, self._fetch)
        self._egress = Egress(
            state, level, self._backlog, self._bounds, self._schedule, self.counters
        )
        self.links = self._egress.links
        self.links.savings.defers = self._defers
        self._takeover = Takeover(state, level, self._egress)
        self._rounds = Rounds(
            state,
            level,
            self._egress,
            self._takeover,
            self._backlog,
            adder=self._adder,
            parking=self._parking,
            counters=self.counters,
        )
        self._pending_plan: Adopt | None = None  # waits for missing table entries
        self._link_due = math.inf  # when it may be this server's turn on a shared link

    # -- interface ---------------------------------------------------------------------------

    @property
    def plan(self) -> Plan | None:
        """The current plan, or None before the first one."""
        return self.state.plan

    @property
    def epoch(self) -> int:
        """The version of the current plan, or 0 before the first one."""
        return self.state.epoch

    @property
    def table(self) -> Table:
        """The entries of the tensor table received so far."""
        return self.state.table

    def info(self) -> dict[str, Any]:
        """Return counters and link measurements."""
        return self.counters | self.links.describe() | self.describe_departures()

    def describe_departures(self) -> dict[str, int]:
        """Return the counter that lets the coordinator take this server from an ending job."""
        settled = self.state.count_settled()
        return {SETTLED: settled} if settled else {}

    def admits(self, attach: peer.Attach) -> bool:
        """Return whether a connection request has a valid server, member and token (I2, I4)."""
        plan = self.plan
        return (
            plan is not None
            and attach.job == plan.job
            and attach.server_incarnation == plan.servers[self.state.index].incarnation
            and attach.rank in plan.peers
            and attach.rank in plan.tokens
            and attach.incarnation == plan.incarnation(attach.rank)
            and hmac.compare_digest(attach.token, plan.tokens[attach.rank])
        )

    def step(self, event: Event, now: float) -> list[Action]:
        """Process one event and return the actions that the caller must execute, in order."""
        match event:
            case Frame():
                self._receive_frame(event, now)
            case Records():
                self._receive_records(event, now)
            case FromUpstream():
                self._level.handle_upstream(
                    event, self._rounds.apply_global_sum, self._egress.announce_stable
                )
            case Attached():
                self._attach(event)
            case Detached():
                self._detach(event.rank)
            case Adopt():
                self._adopt(event, now)
            case Extend():
                self._extend(event, now)
            case Parted():
                self._rounds.mark_left(event.ranks)
            case Reset():
                self._reset()
        actions = self._actions[:]
        self._actions.clear()
        return actions

    def transmit(self, now: float) -> list[Frame]:
        """Dequeue and return the frames of completed sums that flow control allows to be sent
        now.
        """
        links, shared = self.links, self._link
        if shared is None:
            frames = links.transmit(now)
        else:
            frames = links.transmit(now, paused := not shared.may_send(links.uplink.rate, now))
            waiting = paused and any(lane.heap for lane in links.queue.lanes.values())
            self._link_due = now + RETRY if waiting else math.inf
            for frame in frames:
                shared.charge(frame.peer, frame.header.length - frame.saved, now)
        return frames

    def drain(self, now: float) -> dict[int, list[Any]]:
        """Return the control records to send now, by rank. Call it after ``transmit``."""
        self.links.expect_frames(self._rounds.expected)
        return self.links.drain(now)

    def next_deadline(self) -> float:
        """Return when ``transmit`` and ``drain`` must be called next if no event arrives."""
        return min(self.links.due, self._link_due)

    # -- connections -------------------------------------------------------------------------

    def _attach(self, event: Attached) -> None:
        self._detach(event.rank)
        self.links.restart(
            event.rank, connected=True, local=event.local, condensing=event.condensing
        )
        self.links.record_latency(event.rank, event.latency)
        if self._link is not None:
            self._link.open(event.rank, here=event.local)
        self._recover(event.rank)

    def _recover(self, rank: int) -> None:
        """Resend a peer's pending sums and requests after a reconnect or a failover to a new
        plan (C5).
        """
        self._egress.recover(rank)
        self._takeover.recover(rank)

    def _detach(self, rank: int) -> None:
        self.links.remove(rank)
        self._backlog.pop(rank)

    def _disconnect(self, rank: int, error: ProtocolError | None = None) -> None:
        link = self.links.by_peer.get(rank)
        nacks = [] if link is None else [r for r in link.records if isinstance(r, peer.Nack)]
        self._actions.append(Disconnect(rank, error, tuple(nacks)))
        self._detach(rank)

    # -- plan and table ----------------------------------------------------------------------

    def _adopt(self, event: Adopt, now: float) -> None:
        plan, state = event.plan, self.state
        if plan.epoch <= state.epoch:
            return
        if plan.message.packed > len(self.table):  # its packing names unknown keys (E8)
            self._pending_plan = event
            self._fetch()
            return
        forced = plan.follows(self.plan)
        heirs = plan.find_heirs(state.plan) if forced and state.plan is not None else {}
        for slot in state.slots.values() if heirs else ():
            replace_peers(slot, heirs)
        self.links.clear()
        for rank in state.adopt_forced(plan) if forced else state.adopt(plan, event.index):
            self._disconnect(rank)
        parked = self._pop_backlog()
        if forced:  # rounds continue without the lost ranks (E2, E3)
            for rank in self.links.by_peer:
                self._recover(rank)
            self._rounds.remove_peers()
            for heir in sorted(set(heirs.values())):  # it may have declared its ranks absent first
                self._rounds.mark_exhausted(heir)
        else:  # the slots are gone, with the frames that were parked in them (E1)
            self.links.resize(plan.message.slice_bytes, plan.message.window)
            self._level.reset()
            self._rounds.reset()
            self._parking.used = 0
            if state.exhausted:  # a relay declares them under its process's index, which may be new
                self._level.on_exhausted()
        self._replay(parked, now)

    def _extend(self, event: Extend, now: float) -> None:
        known = len(self.table)
        if event.start > known:
            self._fetch()
            return
        self.state.extend(event.start, event.specs)
        coming, self._pending_plan = self._pending_plan, None
        if coming is not None:
            self._adopt(coming, now)
        if len(self.table) > known:
            self._replay(self._pop_backlog(), now)

    def _fetch(self) -> None:
        """Queue a request to the coordinator for the plan and any newly registered tensors."""
        self._actions.append(FetchPlan(len(self.table)))

    def _pop_backlog(self) -> list[Frame | Records]:
        return [each for rank in list(self._backlog.messages) for each in self._backlog.pop(rank)]

    def _replay(self, messages: list[Frame | Records], now: float) -> None:
        for message in messages:
            if isinstance(message, Records):
                self._receive_records(message, now)
            elif message.peer in self.links.by_peer:
                try:
                    self._rounds.receive(message)
                except ProtocolError as error:
                    self._disconnect(message.peer, error)

    # -- messages ----------------------------------------------------------------------------

    def _receive_frame(self, frame: Frame, now: float) -> None:
        rank, epoch = frame.peer, frame.header.epoch
        if rank not in self.links.by_peer:
            return
        try:
            self.links.receive(frame, now)
            if self._link is not None:
                self._link.charge(rank, frame.header.length - frame.saved, now)
            if frame.releases and epoch == self.state.epoch:
                self._egress.acknowledge(rank, frame.releases)
            elif frame.releases:
                self._receive_record(rank, epoch, peer.Release(frame.releases))
            self._rounds.receive(frame)
        except ProtocolError as error:
            self._disconnect(rank, error)

    def _receive_records(self, event: Records, now: float) -> None:
        rank = event.rank
        if rank not in self.links.by_peer:
            return
        try:
            for record in event.records:
                if type(record) is peer.Credit:
                    self.links.apply_grant(rank, record)
                elif type(record) is peer.Ping:
                    self.links.tell(rank, peer.Ping(self.onward_trip))
                    self.links.check_progress(rank, now)
                    self._backlog.check_deadline(rank, now)
                else:
                    self._receive_record(rank, event.epoch, record)
        except ProtocolError as error:
            self._disconnect(rank, error)

    def _receive_record(self, rank: int, epoch: int, record: Any) -> None:
        """Dispatch a control record.

        Drop it if its plan is outdated, as the sender will resend it (C5).
        """
        if epoch < self.state.epoch:
            return
        if epoch > self.state.epoch:
            self._backlog.park(rank, Records(rank, epoch, (record,)))
        elif isinstance(record, peer.Release):
            self._egress.acknowledge(rank, record.entries)
        elif isinstance(record, peer.Standing):
            self._mark_absent(rank, record)
        elif not isinstance(record, peer.Pull | peer.Spare | peer.Report | peer.Dropped):
            raise ProtocolError(
                f"rank {rank} sent an unexpected {type(record).__name__} record, which a server "
                "does not accept on an established connection"
            )
        elif (slot := self.state.slot(record.key, record.slice)) is None:
            self._backlog.park(rank, Records(rank, epoch, (record,)))
        elif isinstance(record, peer.Pull):
            self._egress.answer_pull(slot, rank, record.version)
        elif isinstance(record, peer.Spare):
            self._egress.send_backup(slot, rank, record)
        elif isinstance(record, peer.Report):
            self._takeover.record_report(slot, rank, record)
        else:
            self._takeover.open_stable(slot, record.version)

    def _mark_absent(self, sender: int, record: peer.Standing) -> None:
        """Stop waiting for ranks that have run out of data and called ``join()`` (E7)."""
        self.links.tell(sender, record)
        ranks = set(record.ranks) if self.plan and sender in self.plan.relays else {sender}
        if not ranks <= self.state.exhausted:
            self.state.mark_exhausted(ranks)
            self._level.on_exhausted()
            self._rounds.mark_exhausted(sender)

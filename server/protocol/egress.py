"""Egress: sends complete sums and keeps them until all readers have them (S4, S5, F1, F3). No I/O.

- A sum is sent to all readers at once, by urgency and credit, and only to ranks that still lack it.
- It is sent again if a reader asks for it, unless it is queued or was just sent.
- Every question is answered: by the sum, by the missing ranks, by Queued, or by Stable.
"""

from __future__ import annotations

from typing import Final

from gradsum.proto import data, peer
from gradsum.proto.data import Header
from gradsum.proto.dtypes import code_of
from gradsum.proto.limits import PROTOCOL
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import STATE, SUM, Policy
from gradsum.scheduler.plan.slicing import Unit
from gradsum.scheduler.transfer.bandwidth import Uplink
from gradsum.scheduler.transfer.credit import FRAME_COST, NEWS
from gradsum.scheduler.transfer.queue_presets import OURS, Schedule
from gradsum.scheduler.transfer.transfer_queue import Departure, TransferQueue
from gradsum.server.protocol.events import Attached, SendSum
from gradsum.server.protocol.level import Level
from gradsum.server.protocol.link_share import RETRY, LinkShare
from gradsum.server.protocol.outbox import Tell
from gradsum.server.protocol.packed_sums import PackedSums
from gradsum.server.protocol.running_value import RunningValue
from gradsum.server.protocol.shard_state import ShardState
from gradsum.server.protocol.slice_rounds import Done
from gradsum.server.protocol.slot import Slot

RESEND_AFTER: Final = 1.0
"""Seconds without progress of a reader after which a sum that it has not received counts as lost
(S5); the time that all bytes in flight may take comes on top. While other sums arrive, this one is
in flight."""
RESEND_LATEST: Final = 16.0  # s: the time doubles with each copy up to here: the link may be slow

Sum = tuple[Slot, Done]


class Egress:
    """The queue of sums, with one lane per worker."""

    __slots__ = (
        "_again",
        "_here",
        "_level",
        "_link",
        "_moved",
        "_packed",
        "_queue",
        "_schedule",
        "_state",
        "_tell",
        "nbytes",
        "uplink",
    )

    def __init__(
        self,
        state: ShardState,
        level: Level,
        tell: Tell,
        schedule: Schedule = OURS,
        nbytes: int = 0,
        link: LinkShare | None = None,
    ) -> None:
        """nbytes: sent before, in other jobs. link: is shared with the servers of other jobs."""
        self._state = state
        self._level = level
        self._tell = tell
        self._schedule = schedule
        self._packed = PackedSums()
        self._queue: TransferQueue[Sum] = TransferQueue(
            self._owed, NEWS, urgent=schedule.urgent_replies, pack=self._packed.of
        )
        self.uplink = Uplink()
        self._here: set[int] = set()  # ranks that read sums in this server's memory
        self._link = link
        self._again = 0.0  # when it may be this server's turn to use the link
        self._moved: dict[int, float] = {}
        self.nbytes = nbytes

    @staticmethod
    def _owed(rank: int, item: Sum) -> bool:
        return rank in item[1].owed

    def describe(self, worked: float) -> dict[str, float]:
        """Measurements for heartbeats; worked: processor time of this thread."""
        return self.uplink.describe(worked) | self._queue.describe()

    def open(self, event: Attached) -> None:
        """A worker has a new connection; its first grant gives it credit."""
        rank = event.rank
        self._queue.open(rank, event.generation, 0)
        (self._here.add if event.local else self._here.discard)(rank)
        (self._packed.readers.add if event.unpacks else self._packed.readers.discard)(rank)
        if self._link is not None:
            self._link.open(rank, here=event.local)

    def close(self, rank: int) -> None:
        """The worker is gone."""
        self._queue.close(rank)
        self._moved.pop(rank, None)

    def expect(self, rank: int) -> None:
        """A worker's place has another process, which will connect: it is owed what the lost one
        was."""
        self._queue.expect(rank)
        for slot in self._state.slots.values():
            if slot.done is not None and rank in slot.done.owed:
                slot.done.queued.discard(rank)
                slot.done.sent.pop(rank, None)
                self._add(slot, slot.done, rank)

    def grant(self, rank: int, credit: peer.Credit, now: float) -> None:
        """A worker grants credit."""
        if rank in self._queue and credit.seen > self._queue.seen(rank):
            self._moved[rank] = now
        before = self._queue.arrived
        self._queue.grant(rank, *credit)
        self.uplink.arrived(self._queue.arrived - before, self._queue.under_way, now)
        plan = self._state.plan
        if plan is not None:
            self._queue.bound = self._schedule.bound(self.uplink.bound, plan.message.slice_bytes)
            self._queue.expected = self.uplink.patience(plan.message.slice_bytes)

    def clear(self) -> None:
        """A new plan is in force: no sum of the old one is needed (E1)."""
        self._queue.clear()

    # -- readers of a sum --------------------------------------------------------------------

    def owe(self, slot: Slot, done: Done | None) -> None:
        """Send a complete round to the readers that lack it."""
        if done is not None:
            for rank in sorted(done.owed):
                self._add(slot, done, rank)

    def drop(self, slot: Slot, done: Done | None) -> None:
        """No reader lacks this round. Once it is stable, tell that to the ranks that asked or wait
        for it (S4)."""
        if done is not None and self._level.all_used(slot, done):
            self.settle(slot, done)

    def settle(self, slot: Slot, done: Done) -> None:
        """The round is stable."""
        policy = self._state.policy(slot)
        tell = set(done.acked)
        if policy.kind != SUM:
            tell.add(policy.root)
        for rank in sorted(tell):
            if rank in self._queue:
                self._tell(rank, peer.Stable(slot.key, slot.index, done.version))

    def asked(self, rank: int, record: peer.Pull | peer.Ack, now: float) -> None:
        """Answer a question or an acknowledgement under the current plan."""
        name = (record.key, record.slice, record.version)
        unit = self._state.unit(record.key)
        if unit is None or not 0 <= record.slice < len(unit.slices):
            self._tell(rank, peer.Open(*name, ()))
            return
        slot = self._state.slots.get((record.key, record.slice))
        if unit.slices[record.slice].moved and (slot is None or slot.gathering is not None):
            if isinstance(record, peer.Pull):
                self._tell(rank, peer.Open(*name, ()))
        elif unit.policy.op == STATE and record.version <= 0:
            self._spare(rank, self._state.slot(unit, record.slice), -record.version, now)
        elif slot is None:
            self._untouched(rank, unit, name)
        elif isinstance(record, peer.Pull):
            self.answer(slot, unit.policy, rank, record.version, now)
        elif slot.done is not None and slot.done.version == record.version:
            self.drop(slot, slot.acknowledge(rank, record.version, explicit=True))
        elif record.version <= slot.base:
            self._over(slot, rank, record.version)

    def _over(self, slot: Slot, rank: int, version: int) -> None:
        """Answer a question about a sum that was used here."""
        kind = peer.Stable if self._level.is_stable(slot, version) else peer.Queued
        self._tell(rank, kind(slot.key, slot.index, version))

    def _untouched(self, rank: int, unit: Unit, name: tuple[int, int, int]) -> None:
        """Answer a question about a slice that no rank has pushed under this plan."""
        if name[2] <= self._state.base(unit):
            self._tell(rank, peer.Stable(*name))
        elif self._level.orphaned(unit.policy, name[:2]):
            self._tell(rank, peer.Nack(*name, "gone", self._state.epoch))
        else:  # a reader has contributed nothing itself, so it is told which rank is missing
            self._level.untouched(unit, name[1], name[2])
            awaited = () if unit.policy.kind == SUM else (unit.policy.root,)
            self._tell(rank, peer.Open(*name, awaited))

    def answer(self, slot: Slot, policy: Policy, rank: int, version: int, now: float) -> None:
        """Answer a PULL or a repeated push, as S5 says."""
        name = (slot.key, slot.index, version)
        if isinstance(slot, RunningValue):
            self._answer_value(slot, policy.root, rank, version, now)
        elif version > slot.base + 1:
            self._tell(rank, peer.Nack(*name, "gap", self._state.epoch))
        elif version == slot.base + 1 and self._level.orphaned(policy, (slot.key, slot.index)):
            self._tell(rank, peer.Nack(*name, "gone", self._state.epoch))
        elif version == slot.base + 1:
            missing = self._level.missing(slot, policy)
            self._tell(rank, peer.Queued(*name) if missing is None else peer.Open(*name, missing))
        elif slot.done is None or slot.done.version != version:
            self._over(slot, rank, version)
        elif rank in slot.done.owed and self._lost(slot.done, rank, now):
            self._add(slot, slot.done, rank)
        else:
            self._tell(rank, peer.Queued(*name))

    def _answer_value(
        self, slot: RunningValue, root: int, rank: int, version: int, now: float
    ) -> None:
        """The same for a running value (R1, R2)."""
        name, clock = (slot.key, slot.index, version), slot.clock(rank, version)
        last = slot.answers.get(rank)
        if version > clock:
            self._tell(rank, peer.Open(*name, ()))
        elif not slot.seeded and self._state.plan and root not in self._state.plan.members:
            self._tell(rank, peer.Nack(*name, "gone", self._state.epoch))
        elif not slot.seeded:
            self._tell(rank, peer.Open(*name, (root,)))
        elif version == clock and (last is None or last.version < version):
            self._add(slot, slot.answer(rank), rank)
        elif last is not None and version == clock and self._lost(last, rank, now):
            self._add(slot, last, rank)
        else:
            self._tell(rank, peer.Queued(*name))

    def _spare(self, rank: int, slot: Slot | None, known: int, now: float) -> None:
        """Give a rank a running value to keep, or say by an empty one that there is no newer one
        than the one that it has, with ``known`` pushes (R3)."""
        if isinstance(slot, RunningValue):
            last = slot.spares.get(rank)
            if last is None or self._lost(last, rank, now):
                self._add(slot, slot.spare(rank, known), rank)

    def _add(self, slot: Slot, done: Done, rank: int) -> None:
        """Queue a sum for a reader, once."""
        if rank in done.queued or rank not in self._queue:
            return
        done.queued.add(rank)
        self._queue.push(rank, done.priority, done.nbytes + FRAME_COST, (slot, done))

    def _lost(self, done: Done, rank: int, now: float) -> bool:
        """Whether a sum must be sent again: not queued, and not just sent (S5)."""
        if rank in done.queued:
            return False
        sent = done.sent.get(rank)
        if sent is None or rank not in self._queue:
            return True
        generation, offset, at, times = sent
        if generation != self._queue.generation(rank):
            return True
        patience = min(RESEND_AFTER * 2 ** (times - 1), RESEND_LATEST)
        patience += self.uplink.transit(self._queue.under_way)
        quiet = now - max(at, self._moved.get(rank, at))
        if self._queue.seen(rank) < offset and quiet < patience:
            return False
        self.uplink.lost()
        return True

    # -- sending --------------------------------------------------------------------------------

    def next_deadline(self) -> float:
        """When ``leave`` has to check stalled lanes, or can go on."""
        due = self._queue.next_deadline()
        if self._queue.more:
            return self._again
        return due if due == float("inf") else min(due, self._again or due)

    def leave(self, now: float, overdue: bool) -> list[SendSum]:
        """The sums to send now; ``overdue``: also one of each stalled lane (F3)."""
        plan = self._state.plan
        if plan is None:
            return []
        departures = self._queue.overdue(now) if overdue else []
        turn = self._link is None or self._link.may_send(self.uplink.rate, now)
        self._again = 0.0 if turn else now + RETRY
        if turn:
            departures += self._queue.leave()
        return [self._send(departure, plan, now) for departure in departures]

    def _send(self, departure: Departure[Sum], plan: Plan, now: float) -> SendSum:
        slot, done = departure.item
        rank = departure.lane
        done.queued.discard(rank)
        before = done.sent.get(rank)
        again = before is not None and before[0] == departure.generation
        times = before[3] + 1 if before is not None and again else 1
        done.sent[rank] = (departure.generation, departure.offset, now, times)
        packed = departure.packed
        nbytes = done.nbytes if packed is None else len(packed)
        self.nbytes += nbytes
        if self._link is not None:
            self._link.moved(rank, nbytes, now)
        self.uplink.departed(now, packed=packed is not None)
        unit = self._state.unit(slot.key)
        payload, mask = done.payload, b""
        if isinstance(slot, RunningValue):
            payload, mask = slot.read(done, rank, here=rank in self._here)
        elif unit is not None and unit.packed:
            mask = done.mask.to_bytes((len(unit.members) + 7) // 8, "little")
        header = Header(
            data.SUM,
            PROTOCOL,
            plan.job,
            plan.epoch,
            slot.key,
            slot.index,
            done.version,
            rank,
            plan.peers[rank].incarnation,
            plan.servers[self._state.index].incarnation,
            departure.generation,
            departure.offset,
            departure.seq,
            done.priority,
            code_of(slot.wire),
            done.exponent,
            done.nbytes,
            done.members,
            done.present,
            mask,
            0,
        )
        return SendSum(rank, header, payload, packed)

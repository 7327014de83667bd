"""Planted bugs: each breaks one rule of the real classes, by a patched method.

A simulator that cannot find these would prove nothing about the code that passes it. Each entry has
the rule it breaks; where the protocol has two defences against the same mistake, both are removed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import pytest

from gradsum.proto import data, peer
from gradsum.proto.data import Header
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.transfer.credit import Inflow
from gradsum.scheduler.transfer.transfer_queue import TransferQueue
from gradsum.server.protocol.egress import Egress
from gradsum.server.protocol.engine import Adopt as ServerAdopt
from gradsum.server.protocol.engine import Engine, Frame, SendSum
from gradsum.server.protocol.flow import Flow
from gradsum.server.protocol.outbox import Outbox
from gradsum.server.protocol.rounds import Rounds
from gradsum.server.protocol.shard_state import ShardState
from gradsum.server.protocol.slice_rounds import Done, Push, Round
from gradsum.server.protocol.slot import Parking, Slot, Verdict
from gradsum.server.reduce.adder import Adder, _Exact
from gradsum.server.reduce.buffers import Total
from gradsum.worker.protocol.delivery import scatter as scatter_of
from gradsum.worker.protocol.failover import Failover
from gradsum.worker.protocol.link_state import Link, Links
from gradsum.worker.protocol.operations import Operations
from gradsum.worker.protocol.receiver import Receiver
from gradsum.worker.protocol.rounds import Flight, Phase, Stream, UnitRound
from gradsum.worker.protocol.sender import Sender

Patch = pytest.MonkeyPatch
Mutant = Callable[[Patch], None]


def s1_same_version_counted_twice(patch: Patch) -> None:
    def judge(self: Slot, rank: int, version: int, everybody_writes: bool) -> Verdict:
        if version <= self.base:
            return Verdict.DUPLICATE
        return Verdict.COUNTED if version == self.base + 1 else Verdict.GAP

    patch.setattr(Slot, "judge", judge)


def s1_old_versions_counted(patch: Patch) -> None:
    def judge(self: Slot, rank: int, version: int, everybody_writes: bool) -> Verdict:
        if self.open is not None and rank in self.open.contributed:
            return Verdict.DUPLICATE
        return Verdict.COUNTED if version <= self.base + 1 else Verdict.GAP

    patch.setattr(Slot, "judge", judge)


def s1_frames_of_a_newer_epoch_taken(patch: Patch) -> None:
    real = Rounds._push

    def push(self: Rounds, frame: Frame, now: float) -> None:
        if self._state.plan is not None:
            epoch = min(frame.header.epoch, self._state.epoch)
            frame = Frame(frame.rank, frame.header._replace(epoch=epoch), frame.payload)
        real(self, frame, now)

    patch.setattr(Rounds, "_push", push)


def s3_one_buffer_for_two_rounds(patch: Patch) -> None:
    buffers: dict[int, bytearray] = {}
    real = Slot._count

    def count(self: Slot, round_: Round, rank: int, push: Push, adder: Adder) -> None:
        if push.payload is not None and round_.sum is None:
            buffer = buffers.setdefault(id(self), bytearray(len(push.payload)))
            if len(buffer) != len(push.payload):
                buffer = buffers[id(self)] = bytearray(len(push.payload))
            buffer[:] = push.payload
            push = push._replace(payload=buffer)
        real(self, round_, rank, push, adder)

    patch.setattr(Slot, "_count", count)


def s4_sum_dropped_before_all_have_read(patch: Patch) -> None:
    real = Slot.acknowledge

    def acknowledge(self: Slot, rank: int, version: int, explicit: bool) -> Done | None:
        if self.done is not None and self.done.version == version:
            self.done.owed.clear()
        return real(self, rank, version, explicit)

    patch.setattr(Slot, "acknowledge", acknowledge)


def s4_stable_never_said(patch: Patch) -> None:
    real = Outbox.tell

    def tell(self: Outbox, rank: int, record: Any) -> None:
        if not isinstance(record, peer.Stable):
            real(self, rank, record)

    patch.setattr(Outbox, "tell", tell)


def s4_broadcast_goes_on_before_stable(patch: Patch) -> None:
    real = Receiver._receipt

    def receipt(self: Receiver, flight: Flight, seq: int, now: float) -> None:
        real(self, flight, seq, now)
        if flight.phase is Phase.ACKING:
            self._root_stable(flight, now)

    def judge(self: Slot, rank: int, version: int, everybody_writes: bool) -> Verdict:
        return judged(self, rank, version, True)

    judged = Slot.judge
    patch.setattr(Receiver, "_receipt", receipt)
    patch.setattr(Slot, "judge", judge)


def s4_acknowledged_once(patch: Patch) -> None:
    real = Sender.acknowledge

    def acknowledge(self: Sender, stream: Stream, now: float) -> None:
        if stream.last is not None and stream.ack_rto <= 0.1:
            real(self, stream, now)

    patch.setattr(Sender, "acknowledge", acknowledge)


def s5_no_pull(patch: Patch) -> None:
    real = Sender._expired

    def expired(self: Sender, flight: Flight, now: float) -> None:
        if flight.phase is not Phase.AWAIT:
            real(self, flight, now)

    patch.setattr(Sender, "_expired", expired)


def s5_push_never_repeated(patch: Patch) -> None:
    real = Sender._expired

    def expired(self: Sender, flight: Flight, now: float) -> None:
        if flight.phase is not Phase.SENT:
            real(self, flight, now)

    patch.setattr(Sender, "_expired", expired)


def s5_duplicates_not_answered(patch: Patch) -> None:
    real = Rounds._judge

    def judge(self: Rounds, slot: Slot, unit: Any, frame: Frame, now: float) -> None:
        verdict = slot.judge(frame.rank, frame.header.version, unit.policy.kind == "sum")
        if verdict is not Verdict.DUPLICATE:
            real(self, slot, unit, frame, now)

    patch.setattr(Rounds, "_judge", judge)


def s5_false_receipt_and_open_ignored(patch: Patch) -> None:
    """A receipt for what was dropped is healed by OPEN, which lists the asker; here it is not."""
    real = Outbox.tell

    def tell(self: Outbox, rank: int, record: Any) -> None:
        real(self, rank, peer.Receipt(*record) if isinstance(record, peer.Later) else record)

    patch.setattr(Outbox, "tell", tell)
    patch.setattr(Slot, "due", lambda self: set())
    patch.setattr(Receiver, "_still_open", lambda self, flight, missing, now: None)


def s6_parked_twice_added_twice(patch: Patch) -> None:
    judged, contributed = Slot.judge, Slot.contribute

    def judge(self: Slot, rank: int, version: int, everybody_writes: bool) -> Verdict:
        again = self.open is not None and rank in self.open.parked and version == self.base + 1
        return Verdict.COUNTED if again else judged(self, rank, version, everybody_writes)

    def contribute(
        self: Slot, rank: int, push: Push, adder: Adder, parking: Parking, order: Any
    ) -> Verdict:
        if self.open is not None and rank in self.open.parked and push.payload is not None:
            self._count(self.open, rank, push, adder)
            return Verdict.COUNTED
        return contributed(self, rank, push, adder, parking, order)

    patch.setattr(Slot, "judge", judge)
    patch.setattr(Slot, "contribute", contribute)


def s6_later_is_the_end(patch: Patch) -> None:
    """RESEND is never sent, and the worker waits for it without a timer."""
    real = Sender._expired

    def expired(self: Sender, flight: Flight, now: float) -> None:
        if flight.phase is not Phase.LATER:
            real(self, flight, now)

    patch.setattr(Sender, "_expired", expired)
    patch.setattr(Slot, "due", lambda self: set())


def _no_probes(patch: Patch) -> None:
    patch.setattr(TransferQueue, "overdue", lambda self, now: [])
    patch.setattr(TransferQueue, "next_deadline", lambda self: float("inf"))


def f1_credit_counts_what_arrives(patch: Patch) -> None:
    """Grants count received bytes instead of absolute offsets, so lost frames leak credit."""

    def arrived(self: Inflow, offset: int, now: float, start: int = 0) -> None:
        self.seen += offset - start
        self.last = now

    patch.setattr(Inflow, "arrived", arrived)


def f1_grants_not_repeated(patch: Patch) -> None:
    """Only news is told: a lost grant is never told again, and F3 does not help either."""

    def grant(self: Flow, rank: int, now: float) -> peer.Credit:
        first = self._inflows[rank].told is None
        return real(self, rank, now) if first else peer.Credit(0, 0, 0, 0)

    real = Flow.grant
    patch.setattr(Flow, "grant", grant)
    _no_probes(patch)


def f3_nothing_beyond_the_grant(patch: Patch) -> None:
    _no_probes(patch)


def f6_stranger_ignored(patch: Patch) -> None:
    patch.setattr(Links, "strange", lambda self, server: False)


def i5_sum_of_another_version_taken(patch: Patch) -> None:
    real = Receiver._awaited

    def awaited(self: Receiver, server: int, header: Header) -> Flight | None:
        stream = self._operations.streams.get(header.key)
        if stream is not None and stream.round is not None:
            header = header._replace(version=stream.round.version)
        return real(self, server, header)

    patch.setattr(Receiver, "_awaited", awaited)


def i5_sum_of_an_old_epoch_taken(patch: Patch) -> None:
    """Neither epoch nor version protect: at a fence all old versions are consumed (E1)."""
    real = Receiver._awaited

    def awaited(self: Receiver, server: int, header: Header) -> Flight | None:
        stream = self._operations.streams.get(header.key)
        plan = self._operations.plan
        if plan is not None and header.epoch < plan.epoch:
            if stream is not None and stream.round is not None:
                header = header._replace(epoch=plan.epoch, version=stream.round.version)
        return real(self, server, header)

    patch.setattr(Receiver, "_awaited", awaited)


def v5_absent_not_counted(patch: Patch) -> None:
    real = Rounds._push

    def push(self: Rounds, frame: Frame, now: float) -> None:
        if frame.header.kind != data.ABSENT:
            real(self, frame, now)

    patch.setattr(Rounds, "_push", push)


def v5_absent_not_declared(patch: Patch) -> None:
    real = Sender.enqueue

    def enqueue(self: Sender, flight: Flight) -> None:
        if flight.round.source is not None:
            real(self, flight)
        else:
            flight.phase = Phase.AWAIT
            self.timers.arm(flight, 0.0, 0.25)

    patch.setattr(Sender, "enqueue", enqueue)


def v5_mask_ignored(patch: Patch) -> None:
    real = scatter_of

    def scatter(flight: Flight, header: Header, payload: memoryview | None) -> Any:
        everybody = b"\xff" * len(header.mask) if header.present else header.mask
        return real(flight, header._replace(mask=everybody), payload)

    patch.setattr("gradsum.worker.protocol.delivery.scatter", scatter)


def v2_next_version_before_the_sum(patch: Patch) -> None:
    """The caller's memory is given back when the first slice of a broadcast has arrived."""

    def written(self: Receiver, round_: UnitRound) -> None:
        for op in round_.ops:
            op.present, op.members = True, 1
            self._operations.complete(op)

    patch.setattr(Receiver, "_written", written)


def e7_standing_said_once(patch: Patch) -> None:
    real = Links._beat

    def beat(self: Links, link: Link, now: float) -> None:
        real(self, link, now)
        if self._absence is not None:
            link.standing = True

    patch.setattr(Links, "_beat", beat)
    patch.setattr(Links, "joined_everywhere", lambda self: self._absence is not None)


def e7_standing_forgets_open_rounds(patch: Patch) -> None:
    patch.setattr(Rounds, "standing", lambda self, rank, now: None)


def s3_shared_memory_of_a_sum_returns_when_it_is_sent(patch: Patch) -> None:
    real = Egress._send

    def send(self: Egress, departure: Any, plan: Any, now: float) -> SendSum:
        action = real(self, departure, plan, now)
        done = departure.item[1]
        if done.payload is not None and done.owed <= done.sent.keys():
            done.payload = bytes(done.payload)
        return action

    patch.setattr(Egress, "_send", send)


def s2_a_lonely_payload_stays_in_its_senders_memory(patch: Patch) -> None:
    patch.setattr(_Exact, "finish", lambda self, members, _: Total(self._payload, 0, members))


def e7_joined_ranks_leave_the_divisor(patch: Patch) -> None:
    real = Slot.complete

    def complete(self: Slot, members: int, readers: tuple[int, ...]) -> Done:
        return real(self, len(readers) if members > 1 else members, readers)

    patch.setattr(Slot, "complete", complete)


def v5_the_divisor_of_a_domain_is_the_world(patch: Patch) -> None:
    def members(self: ShardState, policy: Policy, contributed: Mapping[int, int]) -> int:
        return len(self.plan.members) if self.plan and policy.kind == "sum" else 1

    patch.setattr(ShardState, "members", members)


def s4_a_sum_goes_to_ranks_outside_of_its_domain(patch: Patch) -> None:
    def readers(self: ShardState, policy: Policy) -> tuple[int, ...]:
        plan = self.plan
        everybody = [rank for rank in sorted(plan.members if plan else ()) if rank != policy.root]
        if policy.kind == "sum":
            everybody = [rank for rank in everybody if rank not in self.joined]
        return tuple(everybody)

    patch.setattr(ShardState, "readers", readers)


def e1_a_rank_waits_for_sums_of_domains_that_it_is_not_in(patch: Patch) -> None:
    patch.setattr(Operations, "_concerned", lambda self, key: True)


def e2_a_forced_epoch_begins_anew_at_the_servers(patch: Patch) -> None:
    """Slots are dropped though no fence lies between."""
    real = Engine._adopt

    def adopt(self: Engine, event: ServerAdopt, now: float) -> None:
        if event.plan.follows(self.plan):
            self._state.slots.clear()
        real(self, event, now)

    patch.setattr(Engine, "_adopt", adopt)


def e2_a_worker_does_not_push_again_under_a_forced_plan(patch: Patch) -> None:
    """And has no timer for it either."""

    def succeed(self: Failover, plan: Any, now: float) -> None:
        self._operations.plan = plan
        self._links.succeed(plan, now)
        for flight in self._operations.flights():
            flight.due = float("inf")

    patch.setattr(Failover, "succeed", succeed)


def e3_ranks_that_are_gone_leave_the_divisor(patch: Patch) -> None:
    """Of rounds, too, in which they were counted: survivors divide by too little."""
    real = ShardState.members
    patch.setattr(ShardState, "members", lambda self, policy, contributed: real(self, policy, {}))


def e3_ranks_that_are_gone_are_still_owed_sums(patch: Patch) -> None:
    real = Slot.dismiss

    def dismiss(self: Slot, gone: Any, *rest: Any) -> Done | None:
        done, self.done = self.done, None
        try:
            return real(self, gone, *rest)
        finally:
            self.done = done

    patch.setattr(Slot, "dismiss", dismiss)


def e3_what_a_rank_has_added_is_forgotten_with_it(patch: Patch) -> None:
    """A slice whose only payload is of a rank that is gone begins anew."""
    real = Slot.dismiss

    def dismiss(self: Slot, gone: Any, *rest: Any) -> Done | None:
        if self.open is not None and self.open.contributed.keys() & set(gone):
            self.open = None
        return real(self, gone, *rest)

    patch.setattr(Slot, "dismiss", dismiss)


def e3_parked_frames_of_ranks_that_are_gone_are_kept(patch: Patch) -> None:
    real = Slot.dismiss

    def dismiss(self: Slot, gone: Any, *rest: Any) -> Done | None:
        parked = {} if self.open is None else dict(self.open.parked)
        found = real(self, gone, *rest)
        if self.open is not None:
            self.open.parked |= {rank: frame for rank, frame in parked.items() if rank in gone}
        return found

    patch.setattr(Slot, "dismiss", dismiss)


def e8_plan_adopted_without_its_table(patch: Patch) -> None:
    real = Engine._adopt

    def adopt(self: Engine, event: ServerAdopt, now: float) -> None:
        message = event.plan.message
        known = tuple(key for key in message.packing if key < len(self.table))
        if len(known) < len(message.packing):
            plan = type(event.plan).of(
                message._replace(packing=known, packed=min(message.packed, len(self.table)))
            )
            event = ServerAdopt(plan, event.index)
        real(self, event, now)

    patch.setattr(Engine, "_adopt", adopt)


MUTANTS: dict[str, Mutant] = {
    name: value
    for name, value in list(globals().items())
    if callable(value) and name[0] in "sfive" and name[1:2].isdigit()
}

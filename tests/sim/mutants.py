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
from gradsum.scheduler.transfer.flow_control import Links
from gradsum.server.protocol.egress import Egress
from gradsum.server.protocol.engine import Engine
from gradsum.server.protocol.events import Adopt as ServerAdopt
from gradsum.server.protocol.rounds import Rounds
from gradsum.server.protocol.server_state import ServerState
from gradsum.server.protocol.slot import ByteBudget, CompletedRound, OpenRound, Push, Slot, Verdict
from gradsum.server.reduce.adder import Adder, _SameDtypeSum
from gradsum.server.reduce.buffers import SumResult
from gradsum.worker.protocol.core import Core
from gradsum.worker.protocol.delivery import scatter as scatter_of
from gradsum.worker.protocol.operations import Operations
from gradsum.worker.protocol.receiver import Receiver
from gradsum.worker.protocol.sender import Sender
from gradsum.worker.protocol.transfers import Flight, UnitRound

Patch = pytest.MonkeyPatch
Mutant = Callable[[Patch], None]


def skip(patch, owner, name, when=lambda *args: True, *, inside=None):
    """Make a method do nothing if ``when(self, *args)``. inside: only during calls of this class
    and method."""
    real, active = getattr(owner, name), [] if inside else [True]
    patch.setattr(owner, name, lambda *a, **k: None if active and when(*a) else real(*a, **k))
    if inside:
        caller = getattr(*inside)

        def call(*args):
            active.append(True)
            try:
                return caller(*args)
            finally:
                active.pop()

        patch.setattr(*inside, call)


def carries(kind):
    """Return a condition for ``skip``: an argument is of this type."""
    return lambda *args: any(isinstance(each, kind) for each in args)


def relabel(patch, owner, name, fields):
    """Replace the header fields ``fields(self, header)`` of each frame that a method receives."""
    real = getattr(owner, name)

    def receive(self, frame, *args):
        frame.header = frame.header._replace(**fields(self, frame.header))
        real(self, frame, *args)

    patch.setattr(owner, name, receive)


def s1_same_version_counted_twice(patch: Patch) -> None:
    def classify(self: Slot, rank: int, version: int, all_ranks_write: bool) -> Verdict:
        if version <= self.base:
            return Verdict.DUPLICATE
        return Verdict.COUNTED if version == self.base + 1 else Verdict.GAP

    patch.setattr(Slot, "classify", classify)


def s1_old_versions_counted(patch: Patch) -> None:
    def classify(self: Slot, rank: int, version: int, all_ranks_write: bool) -> Verdict:
        if self.open is not None and rank in self.open.contributed:
            return Verdict.DUPLICATE
        return Verdict.COUNTED if version <= self.base + 1 else Verdict.GAP

    patch.setattr(Slot, "classify", classify)


def s1_frames_of_a_newer_epoch_taken(patch: Patch) -> None:
    relabel(patch, Rounds, "receive", lambda self, h: {"epoch": min(h.epoch, self._state.epoch)})


def s3_one_buffer_for_two_rounds(patch: Patch) -> None:
    buffers: dict[int, bytearray] = {}
    real = Slot._count

    def count(self: Slot, round_: OpenRound, rank: int, push: Push, adder: Adder) -> None:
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

    def acknowledge(self: Slot, rank: int, version: int) -> CompletedRound | None:
        if self.done is not None and self.done.version == version:
            self.done.owed.clear()
        return real(self, rank, version)

    patch.setattr(Slot, "acknowledge", acknowledge)


def s4_stable_never_said(patch: Patch) -> None:
    skip(patch, Egress, "announce_stable")


def s4_broadcast_goes_on_before_stable(patch: Patch) -> None:
    go_on_when_stored(patch)
    classify = Slot.classify
    patch.setattr(
        Slot, "classify", lambda self, rank, version, _: classify(self, rank, version, True)
    )


def go_on_when_stored(patch: Patch) -> None:
    """Let a root push its next broadcast early, which the server has to hold."""
    real = Core._receive_record

    def receive(self, server, record, now):
        if isinstance(record, peer.Stored):
            record = peer.Release(data.RELEASE.pack(*record))
        real(self, server, record, now)

    patch.setattr(Core, "_receive_record", receive)


def s5_no_pull(patch: Patch) -> None:
    """Readers never learn that the root of a broadcast is lost."""
    skip(patch, Sender, "pull_stalled")


def s6_parked_twice_added_twice(patch: Patch) -> None:
    judged, contributed = Slot.classify, Slot.contribute

    def classify(self: Slot, rank: int, version: int, all_ranks_write: bool) -> Verdict:
        again = self.open is not None and rank in self.open.parked and version == self.base + 1
        return Verdict.COUNTED if again else judged(self, rank, version, all_ranks_write)

    def contribute(
        self: Slot, rank: int, push: Push, adder: Adder, parking: ByteBudget, order: Any
    ) -> Verdict:
        if self.open is not None and rank in self.open.parked and push.payload is not None:
            self._count(self.open, rank, push, adder)
            return Verdict.COUNTED
        return contributed(self, rank, push, adder, parking, order)

    patch.setattr(Slot, "classify", classify)
    patch.setattr(Slot, "contribute", contribute)


def s6_later_is_the_end(patch: Patch) -> None:
    patch.setattr(Slot, "pop_due", lambda self, parking: [])


def f1_only_the_first_credit_record_counts(patch: Patch) -> None:
    skip(patch, Links, "apply_grant", lambda self, number, grant: grant[0] > 0)


def i5_sum_of_another_version_taken(patch: Patch) -> None:
    def fields(self, header):
        stream = self._operations.streams.get(header.key)
        return {"version": stream.round.version} if stream and stream.round else {}

    relabel(patch, Receiver, "receive_sum", fields)


def i5_sum_of_an_old_epoch_taken(patch: Patch) -> None:
    """Neither epoch nor version protect: at a fence all old versions are consumed (E1)."""

    def fields(self, header):
        stream, epoch = self._operations.streams.get(header.key), self._operations.epoch
        taken = header.epoch < epoch and stream and stream.round
        return {"epoch": epoch, "version": stream.round.version} if taken else {}

    relabel(patch, Receiver, "receive_sum", fields)


def v5_absent_not_counted(patch: Patch) -> None:
    skip(patch, Rounds, "receive", lambda self, frame: frame.header.kind == data.ABSENT)


def v5_absent_not_declared(patch: Patch) -> None:
    skip(patch, Sender, "enqueue", lambda self, flight, trigger: flight.round.source is None)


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

    patch.setattr(Receiver, "_complete_broadcast", written)


def e7_standing_forgets_open_rounds(patch: Patch) -> None:
    patch.setattr(Rounds, "mark_exhausted", lambda self, rank: None)


def s3_shared_memory_of_a_sum_returns_when_it_is_sent(patch: Patch) -> None:
    real = Egress._build_frame

    def build(self, rank, item):
        frame, done = real(self, rank, item), item[1]
        if frame is not None and done.payload is not None:
            done.payload = memoryview(bytes(done.payload))
        return frame

    patch.setattr(Egress, "_build_frame", build)


def s2_a_lonely_payload_stays_in_its_senders_memory(patch: Patch) -> None:
    patch.setattr(
        _SameDtypeSum, "finish", lambda self, members, _: SumResult(self._payload, 0, members)
    )


def e7_joined_ranks_leave_the_divisor(patch: Patch) -> None:
    real = Slot.complete

    def complete(self: Slot, members: int, readers: tuple[int, ...]) -> CompletedRound:
        return real(self, len(readers) if members > 1 else members, readers)

    patch.setattr(Slot, "complete", complete)


def v5_the_divisor_of_a_domain_is_the_world(patch: Patch) -> None:
    def members(self: ServerState, policy: Policy, contributed: Mapping[int, int]) -> int:
        return len(self.plan.members) if self.plan and policy.kind == "sum" else 1

    patch.setattr(ServerState, "members", members)


def s4_a_sum_goes_to_ranks_outside_of_its_domain(patch: Patch) -> None:
    def readers(self: ServerState, policy: Policy) -> tuple[int, ...]:
        plan = self.plan
        everybody = [rank for rank in sorted(plan.members if plan else ()) if rank != policy.root]
        if policy.kind == "sum":
            everybody = [rank for rank in everybody if rank not in self.exhausted]
        return tuple(everybody)

    patch.setattr(ServerState, "readers", readers)


def e1_a_rank_waits_for_sums_of_domains_that_it_is_not_in(patch: Patch) -> None:
    patch.setattr(Operations, "_concerned", lambda self, key: True)


def e2_a_forced_epoch_begins_anew_at_the_servers(patch: Patch) -> None:
    """Slots are dropped though no fence lies between."""
    real = Engine._adopt

    def adopt(self: Engine, event: ServerAdopt, now: float) -> None:
        if event.plan.follows(self.plan):
            self.state.slots.clear()
        real(self, event, now)

    patch.setattr(Engine, "_adopt", adopt)


def e2_a_worker_does_not_push_again_under_a_forced_plan(patch: Patch) -> None:
    skip(patch, Sender, "recover", inside=(Core, "_adopt"))


def e3_ranks_that_are_gone_leave_the_divisor(patch: Patch) -> None:
    """Of rounds, too, in which they were counted: survivors divide by too little."""
    real = ServerState.members
    patch.setattr(ServerState, "members", lambda self, policy, contributed: real(self, policy, {}))


def e3_ranks_that_are_gone_are_still_owed_sums(patch: Patch) -> None:
    real = Slot.remove_peers

    def remove_peers(self: Slot, gone: Any, *rest: Any) -> CompletedRound | None:
        done, self.done = self.done, None
        try:
            return real(self, gone, *rest)
        finally:
            self.done = done

    patch.setattr(Slot, "remove_peers", remove_peers)


def e3_what_a_rank_has_added_is_forgotten_with_it(patch: Patch) -> None:
    """A slice whose only payload is of a rank that is gone begins anew."""
    real = Slot.remove_peers

    def remove_peers(self: Slot, gone: Any, *rest: Any) -> CompletedRound | None:
        if self.open is not None and self.open.contributed.keys() & set(gone):
            self.open = None
        return real(self, gone, *rest)

    patch.setattr(Slot, "remove_peers", remove_peers)


def e3_parked_frames_wait_for_ranks_that_are_gone(patch: Patch) -> None:
    real = Slot.remove_peers

    def remove_peers(self: Slot, gone: Any, *rest: Any) -> CompletedRound | None:
        order = None if self.open is None else self.open.order
        found = real(self, gone, *rest)
        if self.open is not None:
            self.open.order = order
            self.open.turn = 0
        return found

    patch.setattr(Slot, "remove_peers", remove_peers)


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

"""Delivery: what becomes of the news of a round. For a worker, sums go to its tensors; a relay
passes them on (server/relay/core.py)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from gradsum.proto import peer
from gradsum.proto.data import Header
from gradsum.scheduler.plan.policy import STATE
from gradsum.worker.protocol.events import Action, Deliver
from gradsum.worker.protocol.packed_op import PackedOp
from gradsum.worker.protocol.rounds import Flight, UnitRound


class Delivery:
    """A worker's."""

    def sum(self, flight: Flight, header: Header, payload: memoryview | None) -> Iterable[Action]:
        """A slice of a sum is here."""
        return scatter(flight, header, payload)

    def stable(self, flight: Flight) -> Iterable[Action]:
        """All readers have a slice of the sum."""
        return ()

    def missing(self, flight: Flight, ranks: tuple[int, ...]) -> Iterable[Action]:
        """The servers still wait for these ranks."""
        for op in flight.round.ops:
            op.missing = ranks
            op.unseeded = flight.round.stream.unit.policy.op == STATE and bool(ranks)
        return ()

    def gone(self, flight: Flight) -> Iterable[Action]:
        """A broadcast will not come, since its root is lost."""
        return ()

    def unasked(self, header: Header) -> None:
        """A sum has come while no round is open."""

    def report(self, round_: UnitRound | None, key: int, index: int, version: int) -> Any:
        """What to tell the new owner of a slice: the last version that was used here (E4).
        round_: the one of this version, if it is known."""
        return peer.Report(key, index, version)


def scatter(flight: Flight, header: Header, payload: memoryview | None) -> Iterator[Deliver]:
    """Hand the pieces of a slice to the tensors they belong to; notes divisor and presence (V5)."""
    round_, slice_ = flight.round, flight.slice
    op = round_.ops[0]
    if isinstance(op, PackedOp):
        op.record_sum(slice_, header.mask, header.members)
        if op.sink is not None and payload is not None and header.present:
            yield Deliver(op.sink, slice_.offset, payload, header.members, header.exponent)
        return
    unit = round_.stream.unit
    for index, (member, op) in enumerate(zip(unit.members, round_.ops, strict=True)):
        start = max(member.offset, slice_.offset)
        stop = min(member.offset + member.length, slice_.offset + slice_.length)
        if unit.packed and start >= stop:
            continue
        op.members = header.members
        if unit.packed:
            there = index < 8 * len(header.mask) and header.mask[index // 8] >> index % 8 & 1
        else:
            there = header.present > 0
        if not there:
            continue
        op.present = True
        if op.sink is not None and payload is not None:
            piece = payload  # a coded sum may be longer than a push
            if unit.packed:
                piece = payload[start - slice_.offset : stop - slice_.offset]
            yield Deliver(op.sink, start - member.offset, piece, header.members, header.exponent)

"""Delivery: what becomes of the news of a round. For a worker, sums go to its tensors; a relay
passes them on (server/relay/core.py)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from gradsum.proto.data import Header
from gradsum.scheduler.plan.policy import STATE
from gradsum.worker.protocol.events import Action, Deliver
from gradsum.worker.protocol.packed_op import PackedOp
from gradsum.worker.protocol.rounds import Flight


class Delivery:
    """A worker's."""

    immediate = True
    """Whether a sum has been used once it is delivered."""

    def sum(self, flight: Flight, header: Header, payload: memoryview | None) -> Iterable[Action]:
        """A slice of a sum is here."""
        if len(flight.round.stream.unit.members) > 1:
            return scatter(flight, header, payload)
        op = flight.round.ops[0]
        op.members = header.members
        op.present |= header.present > 0
        if op.sink is None or payload is None:
            return ()
        return (Deliver(op.sink, flight.slice.offset, payload, header.members, header.exponent),)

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

    def handle_unrequested_sum(self, header: Header) -> None:
        """A sum has come while no round is open."""


def scatter(flight: Flight, header: Header, payload: memoryview | None) -> Iterator[Deliver]:
    """Cut a slice of a packed buffer into its tensors' pieces; note divisor and presence (V5)."""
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
        if start >= stop:
            continue
        op.members = header.members
        if index >= 8 * len(header.mask) or not header.mask[index // 8] >> index % 8 & 1:
            continue
        op.present = True
        if op.sink is not None and payload is not None:
            piece = payload[start - slice_.offset : stop - slice_.offset]
            yield Deliver(op.sink, start - member.offset, piece, header.members, header.exponent)

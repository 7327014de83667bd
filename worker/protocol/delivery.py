"""Callbacks for the progress of a round.

A worker writes sums to its tensors; a relay overrides the callbacks to forward them
(server/relay/core.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from gradsum.proto.data import Header
from gradsum.scheduler.plan.policy import STATE
from gradsum.worker.protocol.events import Action, Deliver
from gradsum.worker.protocol.packed_op import PackedOp
from gradsum.worker.protocol.transfers import Flight


class Delivery:
    """Delivers received sums to a worker's output tensors."""

    immediate = True
    """Whether a sum can be acknowledged as soon as it is delivered."""

    def sum(self, flight: Flight, header: Header, payload: memoryview | None) -> Iterable[Action]:
        """Return the actions that write a received slice of a sum to its output tensors."""
        if len(flight.round.stream.unit.members) > 1:
            return scatter(flight, header, payload)
        op = flight.round.ops[0]
        op.members = header.members
        if header.present > 0:
            op.present = True
        if op.sink is None or payload is None:
            return ()
        return (Deliver(op.sink, flight.slice.offset, payload, header.members, header.exponent),)

    def stable(self, flight: Flight) -> Iterable[Action]:
        """Return the actions to take once all ranks have received a slice's sum.

        This is a hook for subclasses. The default returns no actions.
        """
        return ()

    def missing(self, flight: Flight, ranks: tuple[int, ...]) -> Iterable[Action]:
        """Record which ranks have not pushed a slice yet, for stall warnings and errors."""
        for op in flight.round.ops:
            op.missing = ranks
            op.unseeded = flight.round.stream.unit.policy.op == STATE and bool(ranks)
        return ()

    def gone(self, flight: Flight) -> Iterable[Action]:
        """Return the actions to take when a broadcast's root rank is lost; by default, none."""
        return ()

    def handle_unrequested_sum(self, header: Header) -> None:
        """Ignore a sum for a tensor that has not been submitted yet. Subclasses may override it."""


def scatter(flight: Flight, header: Header, payload: memoryview | None) -> Iterator[Deliver]:
    """Yield one write per tensor in a slice of a packed buffer.

    Record each tensor's divisor, and whether any rank pushed it (V5).
    """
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

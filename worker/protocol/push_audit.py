"""Finds out whether a running value that this rank reads lacks pushes of departed ranks (R5, R6).

A restored slice has a prefix of the pushes that its lost server had counted, and each reply says
how long that prefix is. A rank that leaves says in a *receipt* where its last push was in that
order, which makes the verdict exact. A rank that is killed or evicted leaves a doubt, unless it
took part in the restoration, or the copy is younger than its eviction. No I/O.
"""

from __future__ import annotations

import enum
import zlib
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from gradsum.proto.codec import pack, unpack
from gradsum.proto.data import Header
from gradsum.ranges import format_ranges
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.policy import STATE
from gradsum.scheduler.plan.running_values import MAX_RECEIPT
from gradsum.worker.protocol.events import Action, LostPushes, Receipts
from gradsum.worker.protocol.operations import Operations
from gradsum.worker.protocol.restorations import (
    MAX_RECORDED_RANKS,
    Restoration,
    join_mask,
    split_mask,
)
from gradsum.worker.protocol.transfers import Flight

Place = tuple[int, int]
"""The key of a running value, and the number of a slice."""

_SAMPLE: Final = 64  # bytes that usually show that a push is not all zeros
_HINT: Final = "if every push counts, resume from a checkpoint"


class Verdict(enum.IntEnum):
    """What has become of a departed rank's pushes."""

    KEPT = 0
    DOUBTFUL = 1
    LOST = 2


class Tally(NamedTuple):
    """A receipt's entry about the last answered push that has changed a slice.

    Attributes:
        version: The number of that push, or 0 if there is none.
        epoch: The epoch of its reply.
        before: The slice's count of pushes in the previous reply, which lacked it.
        after: The count in its own reply, which had it.
        unanswered: If a later push has no reply, the epoch of the last reply, else None.
    """

    version: int = 0
    epoch: int = 0
    before: int = 0
    after: int = 0
    unanswered: int | None = None

    def judge(self, is_odd: bool, restorations: Iterable[Restoration]) -> Verdict:
        """Return whether a slice has this push. ``is_odd`` is the rank's parity in the slice."""
        verdict, kept = Verdict.KEPT, self.after
        for restoration in restorations:
            if restoration.moved > self.epoch:
                kept = min(kept, restoration.pushes)
            if self.unanswered is not None and restoration.moved > self.unanswered:
                verdict = Verdict.DOUBTFUL
        if kept == self.after:
            return verdict
        # Between the two replies, the slice had either this push or only the one before it.
        if kept <= self.before or is_odd != bool(self.version % 2):
            return Verdict.LOST
        return verdict


class PushAudit:
    """Tracks this rank's pushes for its receipt, and judges those of ranks that have departed."""

    def __init__(self, operations: Operations, actions: list[Action]) -> None:
        self.excused: set[int] = set()  # the keys of values for which a lost push does no harm
        self._operations = operations
        self._actions = actions
        self._tallies: dict[Place, Tally] = {}
        self._replies: dict[Place, Header] = {}  # the last one
        self._moves: dict[Place, tuple[int, int]] = {}  # the new owner, and since which epoch
        self._fresh_starts: dict[Place, Restoration] = {}  # of owners that were given no copy
        self._read: dict[Place, tuple[int, tuple[Restoration, ...]]] = {}  # with the parities
        self._receipts: dict[int, dict[Place, Tally]] = {}
        self._evicted: dict[int, tuple[int, int]] = {}  # epochs of a plan with, and one without it
        self._left: frozenset[int] = frozenset()
        self._told: dict[int, Verdict] = {}
        self._has_room = True  # masks can record restorations

    @property
    def receipts(self) -> int:
        """The number of other ranks' receipts that have arrived."""
        return len(self._receipts)

    # -- members and owners -------------------------------------------------------------------

    def record_plan(self, plan: Plan, before: Plan | None) -> None:
        """Record the ranks that a new plan has removed."""
        self._has_room &= max(plan.members, default=0) < MAX_RECORDED_RANKS
        if before is None or not plan.follows(before):  # no running value precedes a fence (R4)
            self._evicted.clear()
            self._moves.clear()
            return
        for rank in before.members.keys() - plan.members.keys():
            self._evicted[rank] = before.epoch, plan.epoch

    def record_left(self, ranks: frozenset[int]) -> None:
        """Record the ranks that have left, but stay in the plan."""
        self._left = ranks

    def record_moves(self) -> None:
        """Record which slices have got a new owner, after a change of the plan or the table."""
        operations = self._operations
        plan, layout = operations.plan, operations.layout
        if plan is None or layout is None or not (plan.message.lost and operations.table.running):
            return
        for unit in layout.units.values():
            for number in unit.find_moved() if unit.policy.op == STATE else ():
                place, owner = (unit.key, number), unit.slices[number].server
                if place not in self._moves or self._moves[place][0] != owner:
                    self._moves[place] = owner, plan.epoch

    def is_from_owner(self, header: Header) -> bool:
        """Return whether a copy of a slice came from the server that has the slice now."""
        _, moved = self._moves.get((header.key, header.slice), (0, 0))
        return header.epoch >= moved

    # -- restorations -------------------------------------------------------------------------

    def build_mask(self, copy: Header) -> bytes:
        """Return the mask with which this rank hands a copy to the slice's new owner."""
        plan, epoch = self._operations.plan, self._operations.epoch
        parities, earlier = split_mask(copy.mask)
        if not earlier and (start := self._fresh_starts.get((copy.key, copy.slice))):
            earlier = (start,)
        ranks = 0 if plan is None else max(plan.members, default=0) + 1
        restoration = Restoration(epoch, epoch, copy.epoch, copy.present)
        return join_mask(parities, ranks, (*earlier, restoration))

    def read_restorations(self, header: Header) -> tuple[int, tuple[Restoration, ...]]:
        """Return the parities and restorations of a slice that has just arrived from its owner.

        A slice that has moved and records none has started from nothing, which is remembered.
        """
        place = header.key, header.slice
        parities, restorations = split_mask(header.mask)
        if not restorations and place in self._moves:
            _, moved = self._moves[place]
            if place not in self._fresh_starts or self._fresh_starts[place].moved != moved:
                self._fresh_starts[place] = Restoration(moved, header.epoch, 0, 0)
            restorations = (self._fresh_starts[place],)
        return int.from_bytes(parities, "little"), restorations

    # -- this rank's pushes -------------------------------------------------------------------

    def record_reply(self, flight: Flight, header: Header) -> None:
        """Record the reply to a push, and judge the value in it before it is delivered."""
        place = header.key, header.slice
        if _changes_value(flight):
            before = self._replies[place].present if place in self._replies else 0
            self._tallies[place] = Tally(header.version, header.epoch, before, header.present)
        self._replies[place] = header
        if place in self._moves:
            self._judge_read(place, *self.read_restorations(header))

    def record_missing_seed(self, place: Place) -> None:
        """Judge a slice whose owner has no value, and whose root has departed (R2)."""
        if place in self._moves:
            _, moved = self._moves[place]
            self._judge_read(place, 0, (Restoration(moved, self._operations.epoch, 0, 0),))

    def write_receipt(self) -> bytes | None:
        """Return this rank's receipt, or None if the job needs none or it would be too large."""
        if not self._operations.table.running:
            return None
        tallies = dict(self._tallies)
        for place in self._list_unanswered():
            epoch = self._replies[place].epoch if place in self._replies else 0
            tallies[place] = tallies.get(place, Tally())._replace(unanswered=epoch)
        receipt = zlib.compress(pack([(*place, *tallies[place]) for place in sorted(tallies)]))
        return receipt if len(receipt) <= MAX_RECEIPT else None

    def _list_unanswered(self) -> list[Place]:
        found = []
        for op in self._operations.waiting():
            stream = self._operations.streams.get(op.key)
            if stream is None or not stream.running:
                continue
            round_ = stream.round
            if round_ is None or round_.version != op.version or op.ready is not None:
                found += [(op.key, each.number) for each in stream.unit.slices]
                continue
            for flight in round_.flights:
                if flight.sum is None and _changes_value(flight):
                    found.append((op.key, flight.slice.number))
        return found

    # -- verdicts -----------------------------------------------------------------------------

    def record_receipts(self, event: Receipts, now: float) -> None:
        """Store other ranks' receipts, and judge what this rank has read before they came."""
        fresh = event.by_rank.keys() - self._receipts.keys()
        for rank in fresh:
            self._receipts[rank] = _read_receipt(event.by_rank[rank])
        for place in self._read if fresh else ():
            self._report(place, {rank: self._judge(rank, place) for rank in fresh})

    def _judge_read(
        self, place: Place, parities: int, restorations: tuple[Restoration, ...]
    ) -> None:
        """Judge a slice, once after each restoration."""
        if place in self._read and self._read[place][1] == restorations:
            return
        self._read[place] = parities, restorations
        departed = {*self._receipts, *self._evicted, *self._left}
        self._report(place, {rank: self._judge(rank, place) for rank in departed})

    def _judge(self, rank: int, place: Place) -> Verdict:
        key, _ = place
        if rank == self._operations.rank or not self._operations.table[key].policy.concerns(rank):
            return Verdict.KEPT
        parities, restorations = self._read[place]
        if rank in self._receipts:
            tally = self._receipts[rank].get(place, Tally())
            verdict = tally.judge(bool(parities >> rank & 1), restorations)
            return verdict if self._has_room else min(verdict, Verdict.DOUBTFUL)
        if rank not in self._evicted:  # it has left, and nothing says when
            return Verdict.DOUBTFUL
        with_rank, without_rank = self._evicted[rank]
        if any(each.opened > with_rank and each.copied < without_rank for each in restorations):
            return Verdict.DOUBTFUL
        return Verdict.KEPT

    def _report(self, place: Place, verdicts: Mapping[int, Verdict]) -> None:
        """Report each rank's doubt and each rank's loss once, for the first value that shows it."""
        key, _ = place
        if key in self.excused:
            return
        news = {
            r: found for r, found in verdicts.items() if found > self._told.get(r, Verdict.KEPT)
        }
        self._told |= news
        for verdict in (Verdict.DOUBTFUL, Verdict.LOST):
            if ranks := tuple(sorted(rank for rank in news if news[rank] is verdict)):
                is_certain = verdict is Verdict.LOST
                text = _describe(self._operations.table.name(key), ranks, is_certain=is_certain)
                self._actions.append(LostPushes(ranks, is_certain, text))


def _changes_value(flight: Flight) -> bool:
    """Return whether a pushed slice is more than zeros, with which a rank only reads the value."""
    source, slice_ = flight.round.source, flight.slice
    if source is None:
        return False
    pushed = source[slice_.offset : slice_.offset + slice_.length]
    return any(pushed[:_SAMPLE]) or bytes(pushed) != bytes(len(pushed))


def _read_receipt(receipt: bytes) -> dict[Place, Tally]:
    if not receipt:  # the rank has left before the job had a running value
        return {}
    rows = zlib.decompress(receipt)
    return {(key, number): Tally(*tally) for key, number, *tally in unpack(rows, len(rows))}


def _describe(name: str, ranks: tuple[int, ...], *, is_certain: bool) -> str:
    who = f"rank{'s' if len(ranks) > 1 else ''} {format_ranges(ranks)}"
    if is_certain:
        return (
            f"the running value {name!r} lacks the last pushes of {who}, which left the job: a "
            f"server was lost before any remaining rank had a copy of them; {_HINT}"
        )
    return (
        f"the running value {name!r} may lack the last pushes of {who}, which ended without "
        f"confirming them: a server was lost, and may have had their only copy; {_HINT}"
    )

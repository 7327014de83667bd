"""Slot: a versioned accumulator for one slice (S1-S4, S6). No I/O, no clock.

A slot has ``base``, the last complete version, at most one complete round that a reader may still
need, and at most one open round, base + 1. A rank's clock is base + 1 if it has contributed to it,
else base. Nothing is counted twice: contributors are a set, and the accumulator gets base + 1 only.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from gradsum.proto import data, peer
from gradsum.proto.data import Frame, Header, new_header
from gradsum.proto.dtypes import code_of
from gradsum.scheduler.plan.slicing import Unit
from gradsum.server.reduce.adder import Accumulator, Adder
from gradsum.server.reduce.buffers import PartialSum

if TYPE_CHECKING:
    from gradsum.server.protocol.level import Level


class Push(NamedTuple):
    """What a peer contributes. payload None: ABSENT; ranks: how many it speaks for; present: how
    many of them have pushed; wide: payload has the wider type, see ``PartialSum``."""

    payload: Any
    mask: int = 0
    ranks: int = 1
    present: int = 1
    wide: bool = False


class OpenRound:
    """One open version of a slice. contributed: by peer, for how many ranks its push spoke. lifted:
    the sum of this machine is complete, and the one between machines awaited (L1)."""

    __slots__ = (
        "contributed",
        "forwarded",
        "later",
        "mask",
        "order",
        "parked",
        "present",
        "priority",
        "sum",
        "version",
    )

    def __init__(self, version: int, order: tuple[int, ...] | None) -> None:
        self.version = version
        self.order = order
        self.forwarded = False
        self.contributed: dict[int, int] = {}
        self.present = 0
        self.mask = 0
        self.priority = 1 << 62
        self.sum: Accumulator | None = None
        self.parked: dict[int, tuple[Push, int]] = {}
        self.later: set[int] = set()

    def is_next(self, rank: int) -> bool:
        """Whether all ranks before ``rank`` have contributed; always true without an order."""
        if self.order is None:
            return True
        return all(r in self.contributed for r in self.order if r < rank)


class CompletedRound:
    """A complete version: immutable (S3), kept until no rank can ask for it (S4)."""

    __slots__ = (
        "exponent",
        "header",
        "mask",
        "members",
        "nbytes",
        "owed",
        "payload",
        "present",
        "priority",
        "version",
    )

    def __init__(self, round_: OpenRound, payload: Any, exponent: int, members: int) -> None:
        self.version = round_.version
        self.priority = round_.priority
        self.present = round_.present
        self.mask = round_.mask
        self.payload = None if payload is None else memoryview(payload)
        self.nbytes = 0 if self.payload is None else self.payload.nbytes
        self.header: Header | None = None  # as it was last sent
        self.exponent = exponent
        self.members = members
        self.owed: set[int] = set()

    @classmethod
    def from_header(
        cls, version: int, payload: Any, header: Header, owed: set[int]
    ) -> CompletedRound:
        """A sum that a lost server had completed, as one of its readers has kept it (E4)."""
        round_ = OpenRound(version, None)
        round_.present = header.present
        round_.mask = int.from_bytes(header.mask, "little")
        round_.priority = header.priority
        done = cls(round_, payload, header.exponent, header.members)
        done.owed = owed
        return done


class Verdict(enum.Enum):
    """How a slot classifies a push."""

    COUNTED = "counted"
    PARKED = "parked"  # kept until its turn in rank order (S6)
    LATER = "later"  # not kept, since the budget is used up (S6)
    DUPLICATE = "duplicate"
    HELD = "held"  # a reader still needs the previous round of a broadcast
    GAP = "gap"


class Roster(NamedTuple):
    """The peers that take part in the rounds of one policy, under the current plan.

    order: of additions, if it is fixed (S6). audience: peers that are told when a sum is stable.
    paced: pushes count as the progress by which peers are compared (F2).
    """

    may_push: frozenset[int]
    required: frozenset[int]
    order: tuple[int, ...] | None
    readers: tuple[int, ...]
    audience: tuple[int, ...]
    paced: bool


class ByteBudget:
    """The byte budget that all parked frames of a shard share (S6)."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0

    def reserve(self, nbytes: int) -> bool:
        """Reserve bytes; False when they do not fit."""
        if self.used + nbytes > self.limit:
            return False
        self.used += nbytes
        return True

    def release(self, nbytes: int) -> None:
        """Return bytes."""
        self.used -= nbytes


class TakeoverState:
    """Takeover of a lost server's slice: each peer's progress, and the sum that some lack (E4).
    used: what all ranks have consumed that a peer speaks for."""

    def __init__(self) -> None:
        self.reports: dict[int, int] = {}
        self.used: dict[int, int] = {}
        self.fetching: tuple[int, int] | None = None  # (rank, version)
        self.lagging: set[int] = set()
        self.postponed: list[tuple[int, Any]] = []  # rank and record, for when the slice is open


class Slot:
    """The rounds of one slice; ``wire`` is the dtype that is added. While ``gathering`` is set the
    clocks are unknown, and nothing is counted."""

    synchronous: ClassVar[bool] = True  # all ranks push at the same pace (F2)
    absent_error: ClassVar[str | None] = None  # why an ABSENT push is invalid, if it is

    __slots__ = (
        "base",
        "deferred",
        "done",
        "encoding",
        "gathering",
        "index",
        "key",
        "length",
        "mask_bytes",
        "open",
        "roster",
        "start",
        "unit",
        "wants_sum",
        "wire",
    )

    def __init__(self, unit: Unit, index: int, base: int, roster: Roster) -> None:
        self.unit = unit
        self.key = unit.key
        self.index = index
        self.wire = unit.wire
        self.encoding = code_of(unit.wire)
        self.length = unit.slices[index].length
        self.mask_bytes = (len(unit.members) + 7) // 8 if unit.packed else 0
        self.roster = roster
        self.deferred: dict[int, int] = {}  # by rank: the version of a push to request again (C4)
        self.base = base
        self.start = base  # the version at the last fence
        self.open: OpenRound | None = None
        self.done: CompletedRound | None = None
        self.wants_sum = False  # whether a rank wants the sum of the open round, not its mean
        self.gathering = TakeoverState() if unit.slices[index].moved else None

    @property
    def peers(self) -> set[int]:
        """Those who wait for something of this slice, or for whom it waits."""
        found = set() if self.done is None else set(self.done.owed)
        if self.open is not None:
            found |= {*self.open.parked, *self.open.later, *(self.open.order or ())}
        return found

    def classify(self, rank: int, version: int, all_ranks_write: bool) -> Verdict:
        """Classify a push of ``version`` without side effects (S1)."""
        if version <= self.base:
            return Verdict.DUPLICATE
        if version > self.base + 1:
            return Verdict.GAP
        if self.open is not None and (rank in self.open.contributed or rank in self.open.parked):
            return Verdict.DUPLICATE
        if not all_ranks_write and self.done is not None and self.done.owed:
            return Verdict.HELD
        return Verdict.COUNTED

    def contribute(
        self,
        rank: int,
        push: Push,
        adder: Adder,
        parking: ByteBudget,
        order: tuple[int, ...] | None,
    ) -> Verdict:
        """Take a push that ``classify`` found new."""
        if self.open is None:
            self.open = OpenRound(self.base + 1, order)
        round_ = self.open
        if push.payload is not None and round_.order and not round_.is_next(rank):
            nbytes = memoryview(push.payload).nbytes
            if not parking.reserve(nbytes):
                round_.later.add(rank)
                return Verdict.LATER
            round_.parked[rank] = (push, nbytes)
            return Verdict.PARKED
        self._count(round_, rank, push, adder)
        if round_.parked:
            self._take_parked(round_, adder, parking)
        return Verdict.COUNTED

    def _count(self, round_: OpenRound, rank: int, push: Push, adder: Adder) -> None:
        round_.contributed[rank] = push.ranks
        round_.later.discard(rank)
        if push.payload is None:
            return
        round_.present += push.present
        round_.mask |= push.mask
        if round_.sum is None:
            mean, turn = (
                not self.wants_sum,
                1_000_003 * self.key + 8_191 * self.index + round_.version,
            )
            round_.sum = adder.start(self.wire, push.payload, mean, wide=push.wide, turn=turn)
        else:
            round_.sum.add(push.payload, push.wide)

    def _take_parked(self, round_: OpenRound, adder: Adder, parking: ByteBudget) -> None:
        for rank in sorted(round_.parked):
            if not round_.is_next(rank):
                return
            push, nbytes = round_.parked.pop(rank)
            parking.release(nbytes)
            self._count(round_, rank, push, adder)

    def mark_exhausted(self, rank: int, ranks: int, adder: Adder, parking: ByteBudget) -> None:
        """All ``ranks`` that a peer speaks for have joined, and count as ABSENT (E7); earlier
        contributions stay."""
        if self.open is not None and rank not in self.open.contributed:
            self._count(self.open, rank, Push(None, ranks=ranks), adder)
            self._take_parked(self.open, adder, parking)

    def remove_peers(
        self, gone: Collection[int], readers: Collection[int], adder: Adder, parking: ByteBudget
    ) -> CompletedRound | None:
        """Peers have left the plan, and what they have contributed stays (E3). Returns the complete
        round if no reader lacks it now."""
        round_ = self.open
        if round_ is not None:
            for rank in gone:
                if rank in round_.parked:
                    parking.release(round_.parked.pop(rank)[1])
                round_.later.discard(rank)
            if round_.order is not None:
                round_.order = tuple(rank for rank in round_.order if rank not in gone)
            self._take_parked(round_, adder, parking)
        done = self.done
        if done is None or not done.owed:
            return None
        done.owed &= set(readers)
        if done.owed:
            return None
        self.done = None
        return done

    def pop_due(self) -> set[int]:
        """Return, once, the ranks whose push was not kept and whose turn has come (S6)."""
        if self.open is None or not self.open.later:
            return set()
        due = {rank for rank in self.open.later if self.open.is_next(rank)}
        self.open.later -= due
        return due

    def missing(self, required: tuple[int, ...]) -> tuple[int, ...]:
        """Required ranks that have not contributed to version base + 1."""
        if self.open is None:
            return required
        here = self.open.contributed.keys() | self.open.parked.keys() | self.open.later
        return tuple(rank for rank in required if rank not in here)

    def complete(self, members: int, readers: tuple[int, ...]) -> CompletedRound:
        """Complete the open round: its sum is immutable and is owed to ``readers``."""
        round_ = self.open
        if round_ is None:
            raise ValueError(f"slot {self.key}.{self.index} has no open round")
        if round_.sum is None:
            done = CompletedRound(round_, None, 0, members)
        else:
            done = CompletedRound(round_, *round_.sum.finish(members, not self.wants_sum))
        done.owed = set(readers)
        self.base, self.open, self.done, self.wants_sum = round_.version, None, done, False
        return done

    def take_partial_sum(self) -> PartialSum | None:
        """All ranks of this machine have contributed: their sum, None if none pushed. The round
        stays open until the sum between machines is here."""
        round_ = self.open
        if round_ is None:
            raise ValueError(f"slot {self.key}.{self.index} has no open round")
        part = None if round_.sum is None else round_.sum.partial_sum()
        round_.forwarded, round_.sum = True, None
        return part

    def apply_global_sum(self, done: CompletedRound) -> None:
        """The sum between machines is here."""
        self.base, self.open, self.done, self.wants_sum = done.version, None, done, False

    def acknowledge(self, rank: int, version: int) -> CompletedRound | None:
        """The rank no longer needs ``version``; returns the round if no other rank does (S4)."""
        done = self.done
        if done is None or done.version != version:
            return None
        done.owed.discard(rank)
        if done.owed:
            return None
        self.done = None
        return done

    # -- replies -------------------------------------------------------------------------------

    def make_header(self, done: CompletedRound, epoch: int) -> Header:
        """Return the header of a sum."""
        mask = done.mask.to_bytes(self.mask_bytes, "little") if self.mask_bytes else b""
        return new_header(
            (
                data.SUM,
                epoch,
                self.key,
                self.index,
                done.version,
                done.priority,
                self.encoding,
                done.exponent,
                done.nbytes,
                done.members,
                done.present,
                mask,
            )
        )

    def build_frame(self, done: CompletedRound, rank: int, epoch: int, local: bool) -> Frame:
        """Return the frame that carries a sum to ``rank``, and cache its header for other readers.

        ``local`` is True if the rank shares memory with this server.
        """
        done.header = self.make_header(done, epoch)
        return Frame(rank, done.header, done.payload)

    def reply_to_push(self, rank: int, priority: int, root: int) -> Iterable[CompletedRound]:
        """Return the replies that a new push triggers outside of a round; none by default."""
        return ()

    def reply_to_duplicate(self, rank: int, priority: int) -> CompletedRound | None:
        """Return the reply to a retransmitted push. Sums need none, as C5 resends them."""
        return None

    def make_spare(self, rank: int, known: int) -> CompletedRound | None:
        """Return a backup copy of the slot's value for ``rank``. Sums need none (R3)."""
        return None

    def explain_wait(self, version: int, level: Level) -> peer.Open | peer.Nack | None:
        """Return a record that says why ``version`` is incomplete, or None (S5)."""
        name, policy = (self.key, self.index, version), self.unit.policy
        if version <= self.base:
            return None
        if version > self.base + 1:
            return peer.Nack(*name, "gap")
        if level.is_root_lost(policy, name[:2]):
            return peer.Nack(*name, "gone")
        missing = level.missing(self, policy)
        return None if missing is None else peer.Open(*name, missing)

    def find_awaited(self, writers: tuple[int, ...]) -> tuple[int, ...] | None:
        """Return the writers whose push a pending reply waits for; None if none is pending."""
        return None if self.open is None else self.missing(writers)

    # -- takeover from a lost server -----------------------------------------------------------

    def plan_recovery(self, version: int, lagging: set[int], level: Level) -> set[int] | None:
        """Return the readers to resend ``version`` to, or None if it need not be fetched (E4).

        ``lagging`` are the readers that have not consumed that version.
        """
        return lagging if lagging or level.needs_last_sum(self, self.unit, version) else None

    def reported_version(self, header: Header) -> int:
        """Return the number by which workers' reports identify the sum with this header."""
        return header.version

    def reopen(self, version: int, done: CompletedRound | None, level: Level) -> None:
        """Finish the takeover at ``version``. ``done`` is its sum, if that was fetched."""
        self.base, self.gathering = version, None
        self.done = done if done is not None and done.owed else None
        level.on_reopened(self, version, done)

"""Slot: a versioned accumulator for one slice (S1-S4, S6). No I/O, no clock.

A slot has ``base``, the last complete version, at most one complete round that a reader may still
need, and at most one open round, base + 1. A rank's clock is base + 1 if it has contributed to it,
else base. Nothing is counted twice: contributors are a set, and the accumulator gets base + 1 only.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable
from typing import Any, ClassVar, NamedTuple, Protocol

from gradsum.proto import data, peer
from gradsum.proto.data import Frame, Header, new_header
from gradsum.proto.dtypes import code_of, size_of
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.slicing import Unit
from gradsum.server.reduce.adder import Accumulator, Adder
from gradsum.server.reduce.buffers import PartialSum


class Push(NamedTuple):
    """One peer's contribution to a round.

    Attributes:
        payload: The data, or None for an ABSENT push.
        mask: Bitmask of the tensors that are present in a packed buffer.
        ranks: Number of ranks that the peer represents.
        present: Number of those ranks that contributed data.
        wide: Whether the payload uses the wider dtype; see ``PartialSum``.
        nbytes: The memory that parking it costs, which is none if it is in its sender's memory.
        is_strict: Whether its sum must keep rank order even if it cannot be parked (S6).
    """

    payload: Any
    mask: int = 0
    ranks: int = 1
    present: int = 1
    wide: bool = False
    nbytes: int = 0
    is_strict: bool = False


class OpenRound:
    """A version of a slice that is still collecting contributions.

    Attributes:
        arrived: Peers whose push has arrived, whether or not it has been added.
        contributed: Number of ranks in the push of each peer.
        forwarded: Whether a relay has sent its partial sum and awaits the global one (L1).
        is_strict: Whether any push has demanded rank order.
        turn: A place in ``order`` before which all peers have contributed.
        parked: Pushes buffered until they are next in rank order (S6).
        later: Peers whose early push was dropped and must be requested again (S6).
    """

    __slots__ = (
        "arrived",
        "contributed",
        "forwarded",
        "is_strict",
        "later",
        "mask",
        "order",
        "parked",
        "present",
        "priority",
        "sum",
        "turn",
        "version",
    )

    def __init__(self, version: int, order: tuple[int, ...] | None) -> None:
        self.version = version
        self.order = order
        self.turn = 0
        self.is_strict = False
        self.forwarded = False
        self.arrived: set[int] = set()
        self.contributed: dict[int, int] = {}
        self.present = 0
        self.mask = 0
        self.priority = 1 << 62
        self.sum: Accumulator | None = None
        self.parked: dict[int, Push] = {}
        self.later: set[int] = set()

    def find_next(self) -> int | None:
        """Return the peer whose push must be added next, or None if any push may be added."""
        order = self.order or ()
        while self.turn < len(order):
            if order[self.turn] not in self.contributed:
                return order[self.turn]
            self.turn += 1
        return None


class CompletedRound:
    """A slice's final sum for one round, kept until all in ``owed`` acknowledge it (S3, S4)."""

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
        """Build a round from a received sum, e.g. a reader's copy after a server failure (E4)."""
        round_ = OpenRound(version, None)
        round_.present = header.present
        round_.mask = int.from_bytes(header.mask, "little")
        round_.priority = header.priority
        done = cls(round_, payload, header.exponent, header.members)
        done.owed = owed
        return done


class Verdict(enum.Enum):
    """The classification of an incoming push, which decides whether the server adds it to the
    sum.
    """

    COUNTED = "counted"
    PARKED = "parked"  # kept until its turn in rank order (S6)
    LATER = "later"  # not kept, since the budget is used up (S6)
    DUPLICATE = "duplicate"
    HELD = "held"  # a reader still needs the previous round of a broadcast
    GAP = "gap"


class Roster(NamedTuple):
    """The peers that take part in the rounds of one policy under the current plan.

    Attributes:
        order: The order of additions, or None if it cannot change a sum (S6).
        audience: The peers to notify once all readers have consumed a sum.
        paced: Whether pushes count toward the progress that flow control compares (F2).
    """

    may_push: frozenset[int]
    required: frozenset[int]
    order: tuple[int, ...] | None
    readers: tuple[int, ...]
    audience: tuple[int, ...]
    paced: bool


class ByteBudget:
    """The memory limit for frames that a server process buffers for later (S6)."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0

    @property
    def free(self) -> int:
        """The bytes that can still be reserved."""
        return self.limit - self.used

    def reserve(self, nbytes: int) -> bool:
        """Reserve ``nbytes`` and return True, or return False if that would exceed the limit."""
        if self.used + nbytes > self.limit:
            return False
        self.used += nbytes
        return True

    def release(self, nbytes: int) -> None:
        """Return reserved bytes to the budget."""
        self.used -= nbytes


class TakeoverState:
    """The progress of recovering one slice of a lost server (E4).

    Attributes:
        reports: The last version that each peer has received.
        used: For each peer, the last version that all of its ranks have consumed.
        lagging: The readers that are missing the sum being fetched.
    """

    def __init__(self) -> None:
        self.reports: dict[int, int] = {}
        self.used: dict[int, int] = {}
        self.fetching: tuple[int, int] | None = None  # (rank, version)
        self.lagging: set[int] = set()
        self.postponed: list[tuple[int, Any]] = []  # rank and record, for when the slice is open


class LevelHooks(Protocol):
    """The methods of ``Level`` by which summing a slice differs between a server and a relay."""

    def missing(self, slot: Slot, policy: Policy) -> tuple[int, ...] | None: ...

    def is_root_lost(self, policy: Policy, slice_id: tuple[int, int]) -> bool: ...

    def is_lost(self, rank: int) -> bool: ...

    def needs_last_sum(self, slot: Slot, unit: Unit, version: int) -> bool: ...

    def on_reopened(self, slot: Slot, version: int, done: CompletedRound | None) -> None: ...


class Slot:
    """Accumulates the pushes to one slice, one version at a time.

    ``wire`` is the dtype of the payloads. While ``gathering`` is set, the slice is being recovered
    from a lost server and accepts no pushes. ``RunningSlot`` overrides the methods that differ for
    running values.
    """

    synchronous: ClassVar[bool] = True  # all ranks push at the same pace (F2)
    absent_error: ClassVar[str | None] = None  # why an ABSENT push is invalid, if it is

    __slots__ = (
        "base",
        "deferred",
        "done",
        "encoding",
        "first_element",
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
        slice_ = unit.slices[index]
        self.length = slice_.length
        self.first_element = slice_.offset // size_of(unit.wire)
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
        """The peers that await this slice's sum, or that the server is waiting for on this
        slice.
        """
        found = set() if self.done is None else set(self.done.owed)
        if self.open is not None:
            found |= {*self.open.parked, *self.open.later, *(self.open.order or ())}
        return found

    def classify(self, rank: int, version: int, all_ranks_write: bool) -> Verdict:
        """Return whether a push of ``version`` is new, a duplicate or out of sequence (S1).

        No state is modified.
        """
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
        """Add a push that ``classify`` has accepted, or postpone it to preserve rank order.

        An early push that cannot be parked must be sent again to keep the order. That takes time,
        so only a strict round asks for it. Any other one goes on in the order of arrival.
        """
        if self.open is None:
            self.open = OpenRound(self.base + 1, order)
        round_ = self.open
        round_.arrived.add(rank)
        if push.is_strict:
            round_.is_strict = True
        if round_.order and push.payload is not None and round_.find_next() not in (rank, None):
            if parking.reserve(push.nbytes):
                round_.later.discard(rank)
                round_.parked[rank] = push
                return Verdict.PARKED
            if round_.is_strict:
                round_.later.add(rank)
                return Verdict.LATER
            round_.order = None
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
            mean = not self.wants_sum
            # Random codings count on from the seed of a slice's first block, so a block gets the
            # same seed however the tensor is sliced.
            seed = 1_000_003 * self.key + 0x5BD1E995 * round_.version + self.first_element
            round_.sum = adder.start(self.wire, push.payload, mean, wide=push.wide, turn=seed)
        else:
            round_.sum.add(push.payload, push.wide)

    def _take_parked(self, round_: OpenRound, adder: Adder, parking: ByteBudget) -> None:
        """Add the parked pushes whose turn has come."""
        while round_.parked:
            rank = round_.find_next()
            if rank is None:  # these have no place in the order
                rank = min(round_.parked)
            if rank not in round_.parked:
                return
            push = round_.parked.pop(rank)
            parking.release(push.nbytes)
            self._count(round_, rank, push, adder)

    def mark_exhausted(self, rank: int, ranks: int, adder: Adder, parking: ByteBudget) -> None:
        """Let the current sum complete without a peer that is out of data, unless it has pushed
        (E7).

        ``ranks`` is the number of ranks that it represents, all of which have called ``join()``.
        """
        round_ = self.open
        if round_ is None or rank in round_.contributed or rank in round_.parked:
            return
        self._count(round_, rank, Push(None, ranks=ranks), adder)
        self._take_parked(round_, adder, parking)

    def remove_peers(
        self, gone: Collection[int], readers: Collection[int], adder: Adder, parking: ByteBudget
    ) -> CompletedRound | None:
        """Stop waiting for peers that left the plan, but keep what has arrived from them (E3).

        Return the completed round if no remaining reader needs it.
        """
        round_ = self.open
        if round_ is not None:
            round_.later.difference_update(gone)
            if round_.order is not None:
                # A relay may remain only for ranks that are out of data. It pushes no more.
                awaited = self.roster.required.difference(gone).union(round_.parked)
                round_.order = tuple(rank for rank in round_.order if rank in awaited)
                round_.turn = 0
            self._take_parked(round_, adder, parking)
        done = self.done
        if done is None or not done.owed:
            return None
        done.owed &= set(readers)
        if done.owed:
            return None
        self.done = None
        return done

    def pop_due(self, parking: ByteBudget) -> list[int]:
        """Remove and return the ranks that must now send again a push that came too early (S6).

        These are the next rank and, as far as ``parking`` has room, those that follow it without
        a gap. Asking them together saves a round trip for each.
        """
        round_ = self.open
        if round_ is None:
            return []
        next_ = round_.find_next()
        due = list(round_.later) if next_ is None else []
        room = parking.free
        for rank in (round_.order or ())[round_.turn :]:
            if rank not in round_.arrived and rank not in round_.contributed:
                break
            if rank not in round_.later:
                continue
            if rank != next_:
                room -= self.length
            if room < 0:
                break
            due.append(rank)
        round_.later.difference_update(due)
        return due

    def missing(self, required: tuple[int, ...]) -> tuple[int, ...]:
        """Return the ranks in ``required`` that have not pushed to this slice's next sum yet."""
        if self.open is None:
            return required
        here = self.open.contributed.keys() | self.open.parked.keys() | self.open.later
        return tuple(rank for rank in required if rank not in here)

    def complete(self, members: int, readers: tuple[int, ...]) -> CompletedRound:
        """Finalize and return this slice's sum, which is kept until ``readers`` acknowledge it."""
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
        """Remove and return the sum of this machine's ranks, or None if none pushed data.

        The round stays open until the global sum arrives.
        """
        round_ = self.open
        if round_ is None:
            raise ValueError(f"slot {self.key}.{self.index} has no open round")
        part = None if round_.sum is None else round_.sum.partial_sum()
        round_.forwarded, round_.sum = True, None
        return part

    def apply_global_sum(self, done: CompletedRound) -> None:
        """Replace a relay's partial sum of this slice with the sum over all machines."""
        self.base, self.open, self.done, self.wants_sum = done.version, None, done, False

    def acknowledge(self, rank: int, version: int) -> CompletedRound | None:
        """Record that ``rank`` has consumed ``version``.

        Return the round if it was the last reader to do so (S4).
        """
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
        """Return the frame header for a completed sum."""
        mask = done.mask.to_bytes(self.mask_bytes, "little") if self.mask_bytes else b""
        return new_header(  # for speed: Header(...) would cost a Python call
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
        """Return no immediate replies to a push, since a sum is sent only when it is complete.

        ``RunningSlot`` overrides this to answer every push.
        """
        return ()

    def reply_to_duplicate(self, rank: int, priority: int) -> CompletedRound | None:
        """Return no reply to a retransmitted push, since sums are resent on reconnection (C5).

        ``RunningSlot`` overrides this to answer the push again.
        """
        return None

    def make_backup(self, rank: int, known: int) -> CompletedRound | None:
        """Return None, since ordinary sums need no backup copy on a worker (R3).

        ``RunningSlot`` overrides this to give ``rank`` a copy of its running total.
        """
        return None

    def explain_wait(self, version: int, level: LevelHooks) -> peer.Open | peer.Nack | None:
        """Return a message that tells a waiting rank why sum ``version`` is incomplete, or None
        (S5).
        """
        name, policy = (self.key, self.index, version), self.unit.policy
        if version <= self.base:
            return None
        if version > self.base + 1:
            return peer.Nack(*name, "gap")
        if level.is_root_lost(policy, (self.key, self.index)):
            return peer.Nack(*name, "gone")
        missing = level.missing(self, policy)
        return None if missing is None else peer.Open(*name, missing)

    def find_awaited(self, writers: tuple[int, ...]) -> tuple[int, ...] | None:
        """Return the peers whose missing push delays a reply, or None if no reply is pending."""
        return None if self.open is None else self.missing(writers)

    # -- takeover from a lost server -----------------------------------------------------------

    def plan_recovery(self, version: int, lagging: set[int], level: LevelHooks) -> set[int] | None:
        """Return the peers that need sum ``version`` resent after a server failure (E4).

        Return None if no copy of that sum has to be fetched from a worker.

        ``lagging`` are the readers that have not consumed that version.
        """
        return lagging if lagging or level.needs_last_sum(self, self.unit, version) else None

    def reported_version(self, header: Header) -> int:
        """Return the version by which workers identify this sum during recovery from a server
        failure.
        """
        return header.version

    def reopen(self, version: int, done: CompletedRound | None, level: LevelHooks) -> None:
        """Finish recovering a lost server's slice, and accept the pushes that follow ``version``.

        ``done`` is the sum of that version, if it was fetched from a worker.
        """
        self.base, self.gathering = version, None
        self.done = done if done is not None and done.owed else None
        level.on_reopened(self, version, done)

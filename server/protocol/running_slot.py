"""The slot of a running value, a tensor that ranks add to asynchronously (R1 to R3). No I/O.

A push is added if it is the next one of its rank, regardless of the other ranks. The reply carries
the value at the time of sending. The value thus has a single history, and ``count`` orders all
replies.

Each addition writes to a new buffer, so replies in flight never change (S3). Neither does a value
that a local reader retains in shared memory, which the server must not reuse.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

from gradsum.proto import peer
from gradsum.proto.data import Frame, Header
from gradsum.scheduler.plan.slicing import Unit
from gradsum.server.protocol.slot import (
    ByteBudget,
    CompletedRound,
    LevelHooks,
    OpenRound,
    Push,
    Roster,
    Slot,
    Verdict,
)
from gradsum.server.reduce.adder import Adder


class RunningSlot(Slot):
    """One slice of a running value: a total that the server keeps across steps.

    Each push is added immediately and answered with the new total.

    Attributes:
        count: Number of pushes added so far.
        seeded: Whether the root's first push has been added, so that the value can be read.
        answers: The latest reply to each rank.
    """

    synchronous = False
    absent_error = "nothing to add to a running value"

    __slots__ = (
        "_adopted",
        "_clocks",
        "_kept",
        "_odd",
        "_value",
        "_waiting",
        "answers",
        "count",
        "seeded",
    )

    def __init__(self, unit: Unit, index: int, base: int, roster: Roster) -> None:
        super().__init__(unit, index, base, roster)
        self.count = 0
        self.seeded = False
        self.answers: dict[int, CompletedRound] = {}
        self._value: Any = None
        self._clocks: dict[int, int] = {}  # by rank: its last push that is in the value
        self._odd = 0  # bit r: the clock of rank r is odd
        self._adopted = False
        self._waiting: dict[int, int] = {}  # by rank: priority of its withheld reply
        self._kept: dict[int, dict[int, Any]] = {}  # by rank and version: buffers still in use

    # -- pushes --------------------------------------------------------------------------------

    def clock(self, rank: int, version: int) -> int:
        """Return the sequence number of the last push of ``rank`` that the running total includes.

        ``version`` is the number of its current push. After a server failure only the parity of the
        result is known. That suffices, because it is either ``version`` or the one before.
        """
        known = self._clocks.get(rank)
        if known is None:
            known = self.base
            if self._adopted:
                parity = (self._odd >> rank) & 1
                known = version if version % 2 == parity else version - 1
            self._clocks[rank] = known
        return known

    def classify(self, rank: int, version: int, all_ranks_write: bool) -> Verdict:
        """Return whether a push is the rank's next one, a duplicate, or skips a version (S1)."""
        clock = self.clock(rank, version)
        if version <= clock:
            return Verdict.DUPLICATE
        return Verdict.COUNTED if version == clock + 1 else Verdict.GAP

    def contribute(
        self,
        rank: int,
        push: Push,
        adder: Adder,
        parking: ByteBudget,
        order: tuple[int, ...] | None,
    ) -> Verdict:
        """Add a rank's push to the server's running total. ``classify`` must have accepted it."""
        if self._value is None:
            grown = adder.start(self.wire, push.payload)
        else:
            grown = adder.start(self.wire, memoryview(self._value).toreadonly())
            grown.add(push.payload)
        self._value = grown.finish(1, False).payload
        self._clocks[rank] += 1
        self._odd ^= 1 << rank
        self.count += 1
        return Verdict.COUNTED

    # -- replies -------------------------------------------------------------------------------

    def find_awaited(self, writers: tuple[int, ...]) -> tuple[int, ...] | None:
        """Return the root rank if others are waiting for it to initialize the running total,
        else None.
        """
        return (self.unit.policy.root,) if self._waiting else None

    def explain_wait(self, version: int, level: LevelHooks) -> peer.Open | peer.Nack | None:
        """Return a message saying that the rank that initializes the running total is late or lost.

        Return None once the total is initialized.
        """
        if self.seeded:
            return None
        name, root = (self.key, self.index, version), self.unit.policy.root
        lost = level.is_lost(root)
        return peer.Nack(*name, "gone") if lost else peer.Open(*name, (root,))

    def build_frame(self, done: CompletedRound, rank: int, epoch: int, local: bool) -> Frame:
        """Build a frame with the current running total.

        Its header changes, so it is never cached.
        """
        payload, mask = self.read(done, rank, here=local)
        return Frame(rank, self.make_header(done, epoch)._replace(mask=mask), payload)

    def reply_to_duplicate(self, rank: int, priority: int) -> CompletedRound | None:
        """Answer a retransmitted push with the running total.

        Return None if that is uninitialized.
        """
        return self.answer(rank, priority) if self.seeded else None

    def reply_to_push(self, rank: int, priority: int, root: int) -> Iterator[CompletedRound]:
        """Yield the replies that can be sent after a push of ``rank``.

        Replies are withheld until the root's first push, which releases all of them.
        """
        self._waiting[rank] = priority
        self.seeded |= rank == root
        while self.seeded and self._waiting:
            yield self.answer(*self._waiting.popitem())

    def answer(self, rank: int, priority: int = 0) -> CompletedRound:
        """Create the reply to a rank's latest push. ``read`` supplies its payload at send time."""
        round_ = OpenRound(self._clocks[rank], None)
        round_.priority = priority
        done = CompletedRound(round_, self._value, 0, 1)
        done.payload, done.owed = None, {rank}
        if rank in self.answers:
            self.answers[rank].owed.clear()
        self.answers[rank] = done
        return done

    def make_backup(self, rank: int, known: int) -> CompletedRound:
        """Create a reply that gives ``rank`` a backup copy of the value.

        It is empty if the value is not initialized, or if the rank's copy, which includes ``known``
        pushes, is up to date.
        """
        fresh = self.seeded and self.count != known
        done = CompletedRound(OpenRound(0, None), self._value if fresh else None, 0, 1)
        done.payload, done.owed = None, {rank}
        return done

    def newest(self, done: CompletedRound) -> Any:
        """Return the current running total as a reply's payload, or None if the reply carries no
        data.
        """
        fits = self.seeded and done.nbytes == memoryview(self._value).nbytes
        return self._value if fits else None

    def read(self, done: CompletedRound, rank: int, *, here: bool) -> tuple[Any, bytes]:
        """Return the running total for a reply, and a bitmask of each rank's last push number
        modulo 2.

        If ``here``, the rank reads the value in this server's shared memory, so the buffer is
        retained. The rank needs it until it has a later version (E5), which its next
        push confirms.
        """
        if self.newest(done) is None:
            return None, b""
        done.present = self.count
        if here:
            kept, at = self._kept.setdefault(rank, {}), done.version or self._clocks.get(rank, 0)
            for version in [version for version in kept if version < at - 1]:
                del kept[version]
            kept[at] = (self._value, kept.get(at))
        return memoryview(self._value), self._odd.to_bytes(
            (self._odd.bit_length() + 7) // 8, "little"
        )

    @property
    def peers(self) -> set[int]:
        """The peers that have pushed to or read this slice."""
        return {*self._clocks, *self._kept}

    def remove_peers(
        self, gone: Collection[int], readers: Collection[int], adder: Adder, parking: ByteBudget
    ) -> CompletedRound | None:
        """Drop pending replies to ranks that left the job.

        Their pushes stay in the running total (E3).
        """
        for rank in gone:
            for about in (self.answers, self._waiting, self._kept):
                about.pop(rank, None)
        return None

    # -- after the loss of a server ------------------------------------------------------------

    def plan_recovery(self, version: int, lagging: set[int], level: LevelHooks) -> set[int] | None:
        """Decide whether a lost server's running total must be fetched from a worker.

        Return None if there is none to fetch. Otherwise return the ranks to resend it to, which is
        an empty set because each rank receives it in reply to its next push.
        """
        return set() if version > 0 else None

    def reported_version(self, header: Header) -> int:
        """Return the number of pushes in a copy of a running total, which identifies the newest
        copy during recovery from a server failure (R3).
        """
        return header.present

    def reopen(self, version: int, done: CompletedRound | None, level: LevelHooks) -> None:
        """Restore a lost server's running total from ``done``, the newest copy that any rank holds
        (E4).

        If ``done`` is None, no rank has received a reply yet, and all of them push again.
        """
        self.gathering = None
        if done is not None:
            self._value, self.count, self._odd = done.payload, done.present, done.mask
            self.seeded = self._adopted = True

"""What the worker's core keeps of a transfer: operations, streams, rounds and flights.

An Op is one tensor's part in one version, as the training thread submitted it. A Stream is the
sequence of versions of one unit; it has at most one open round, so version v + 1 waits until sum(v)
is in (V2). A Flight is one slice of the open round on its way.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol

from gradsum.errors import GradsumError
from gradsum.proto.data import Header
from gradsum.proto.dtypes import CODES, code_of, dense
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.slicing import Slice, Unit

Allocate = Callable[[int], memoryview]
"""Writable memory of so many bytes."""


def private(nbytes: int) -> memoryview:
    """Memory that only this process sees."""
    return memoryview(bytearray(nbytes))


class Outcome(NamedTuple):
    """How a round ended: whether anybody pushed (V5), and the divisor."""

    present: bool
    members: int


class Progress(NamedTuple):
    """How far an operation is: the key of its unit; the unit's slices by phase, "held" while an
    earlier version or a fence is in the way; tensors of its buffer that this rank has not handed
    over, so that its round has not begun."""

    unit: int
    slices: dict[str, int]
    lacks: tuple[str, ...]


class Ready(Protocol):
    """A point that a device comes to."""

    def done(self) -> bool:
        """Whether it has passed it."""

    def wait(self) -> None:
        """Block until it has."""


class Sink(Protocol):
    """Takes the sum of one tensor, piece by piece, on the I/O thread."""

    average: bool
    """Whether the mean will do: servers then divide what they would otherwise round first."""

    def write(self, offset: int, payload: memoryview, members: int, exponent: int) -> None:
        """Wire bytes of the sum at byte ``offset`` of the tensor, of which the mean is the part of
        ``members``; must not keep ``payload``."""

    def whole(self) -> None:
        """All pieces are in: begin what is left to do."""


class Op:
    """One tensor in one version. source None: ABSENT, or a reader of a broadcast. ready: until it
    is done, the bytes of ``source`` are still on their way from a device; None: they are there."""

    __slots__ = (
        "handle",
        "key",
        "members",
        "missing",
        "name",
        "nbytes",
        "present",
        "priority",
        "ready",
        "sink",
        "since",
        "source",
        "unseeded",
        "version",
    )

    mask = b""
    """Empty except in a PackedOp: the mask of its pushes."""

    def __init__(
        self,
        key: int,
        name: str,
        version: int,
        source: memoryview | None,
        sink: Sink | None,
        priority: int,
        handle: Any = None,
        ready: Ready | None = None,
    ) -> None:
        self.key = key
        self.name = name
        self.version = version
        self.source = source
        self.nbytes = 0 if source is None else source.nbytes
        self.sink = sink
        self.priority = priority
        self.handle = handle
        self.ready = ready
        self.since = 0.0
        self.present = False
        self.members = 0
        self.missing: tuple[int, ...] | None = None
        self.unseeded = False  # a running value whose root has not pushed yet

    @property
    def outcome(self) -> Outcome:
        """The result, once complete."""
        return Outcome(self.present, self.members)

    def let_go(self) -> None:
        """It is complete: handles that somebody keeps do not keep tensors alive, nor does a cycle
        of references, which would stay until Python collects garbage."""
        self.handle = self.sink = self.source = None


class Phase(enum.IntEnum):
    """Where a flight is."""

    HELD = 0  # a relay: not all of its ranks have pushed
    QUEUED = 1
    SENT = 2  # waits for the receipt
    LATER = 3  # the server had no room to park it (S6)
    AWAIT = 4  # waits for the sum
    ACKING = 5  # the root of a broadcast waits until all have it (S4)
    DONE = 6


class Flight:
    """One slice of the open round. once: it was pushed once, so its sum answers that push."""

    __slots__ = (
        "due",
        "kept",
        "once",
        "phase",
        "round",
        "rto",
        "sent",
        "seq",
        "slice",
        "stable",
        "sum",
    )

    def __init__(self, round_: UnitRound, slice_: Slice) -> None:
        self.round = round_
        self.slice = slice_
        self.phase = Phase.QUEUED
        self.due = float("inf")
        self.rto = 0.0
        self.sent = 0.0
        self.once = False
        self.seq = 0
        self.stable = False
        self.kept: Any = None
        self.sum: tuple[Header, memoryview | None] | None = None  # as it came, until it is stable

    @property
    def open(self) -> bool:
        """Whether the sum is still to come, or to be known by all."""
        return self.phase is not Phase.DONE


class Gift:
    """A sum on its way back to a server that has taken over the slice of a lost one (E4)."""

    __slots__ = ("flight",)

    def __init__(self, flight: Flight) -> None:
        self.flight = flight


class UnitRound:
    """The open version of a unit, or the last one while its sum is retained (E5). unused: slices of
    its sum that somebody still needs for whom this process speaks; a worker uses them at once."""

    __slots__ = (
        "abandoned",
        "average",
        "copied",
        "dense",
        "error",
        "flights",
        "left",
        "mask",
        "ops",
        "priority",
        "source",
        "stream",
        "unused",
        "version",
        "writes",
    )

    def __init__(self, stream: Stream, version: int, ops: tuple[Op, ...], writes: bool) -> None:
        self.stream = stream
        self.version = version
        self.ops = ops
        self.writes = writes
        self.priority = min((op.priority for op in ops), default=0)
        self.average = all(op.sink is None or op.sink.average for op in ops)
        self.mask = b""
        self.source: memoryview | None = None
        self.flights = tuple(Flight(self, slice_) for slice_ in stream.unit.slices)
        self.left = len(self.flights)
        self.error: Callable[[Op], GradsumError] | None = None
        self.abandoned = False
        self.copied = False
        self.dense = False  # a coded tensor is pushed as float32: a relay codes the machine's sum
        self.unused: set[int] = set()

    def payload(self, slice_: Slice) -> memoryview | None:
        """The bytes to push of a slice; None for ABSENT."""
        if self.source is None:
            return None
        start, length = slice_.offset, slice_.length
        if self.dense:
            wire = self.stream.unit.wire
            start, length = dense(wire, start), dense(wire, length)
        return self.source[start : start + length]

    def describe(self, slice_: Slice, plan: Plan) -> tuple[int, int, int, bytes]:
        """What the push's header says: encoding, members, present, mask."""
        unit = self.stream.unit
        members = len(unit.policy.domain(plan.members)) if self.average else 0
        encoding = CODES["float32"] if self.dense else code_of(unit.wire)
        return encoding, members, int(self.source is not None), self.mask

    def give_back(self) -> None:
        """The sum is in: what was pushed is the caller's again (E5). Void timers may refer to this
        round for a while, so references end here and in ``release``."""
        self.ops = ()
        self.source = None

    def keep_source(self) -> None:
        """The caller may write to a broadcast's memory now, but if a server is lost before all have
        read it, it must be pushed again: keep a copy."""
        if self.source is not None and not self.copied:
            self.source, self.copied = memoryview(bytes(self.source)), True

    def release(self) -> None:
        """Nobody can ask for the retained sum again."""
        for flight in self.flights:
            flight.sum = None

    def pack(self, allocate: Allocate) -> None:
        """Collect the members' bytes: one tensor as it lies, several in the stream's buffer."""
        unit = self.stream.unit
        if not unit.packed:
            self.source = self.ops[0].source
            self.dense = self.source is not None and self.source.nbytes != unit.nbytes
            return
        if self.ops[0].mask:
            self.source, self.mask = self.ops[0].source, self.ops[0].mask
            return
        bits = 0
        if any(op.source is not None for op in self.ops):
            buffer = self.stream.buffer(allocate)
            for index, (member, op) in enumerate(zip(unit.members, self.ops, strict=True)):
                piece = buffer[member.offset : member.offset + member.length]
                if op.source is None:
                    piece[:] = bytes(member.length)
                else:
                    piece[:] = op.source
                    bits |= 1 << index
            self.source = buffer
        self.mask = bits.to_bytes((len(unit.members) + 7) // 8, "little")


class Stream:
    """The versions of one unit."""

    __slots__ = (
        "_buffer",
        "_given",
        "ack_due",
        "ack_rto",
        "base",
        "early",
        "last",
        "round",
        "spare",
        "unit",
    )

    def __init__(self, unit: Unit, base: int) -> None:
        self.unit = unit
        self.base = base
        self.round: UnitRound | None = None
        self.last: UnitRound | None = None
        self.spare: UnitRound | None = None  # a running value that is kept for others (R3)
        self.early: dict[int, Any] = {}  # a broadcast's slices that came before their round
        self.ack_due = float("inf")
        self.ack_rto = 0.0
        self._buffer: memoryview | None = None
        self._given = 0

    def gather(self, given: Callable[[int], bool]) -> bool:
        """Whether all members' keys are given; those seen are not asked for again at each call."""
        members = self.unit.members
        while self._given < len(members) and given(members[self._given].key):
            self._given += 1
        if self._given < len(members):
            return False
        self._given = 0
        return all(given(member.key) for member in members)

    def buffer(self, allocate: Allocate) -> memoryview:
        """The unit's own memory, reused each round: the previous sum is in by then."""
        if self._buffer is None:
            self._buffer = allocate(self.unit.nbytes)
        return self._buffer


RTO_FLOOR: Final = 0.1
RTO_FIRST: Final = 1.0
RTO_CEILING: Final = 2.0
RTT_CEILING: Final = 30.0
"""Seconds to wait for a receipt where links are so slow that round trips take as long."""


class RoundTrip:
    """Smoothed time from push to receipt of one server, and the timeout it gives (RFC 6298)."""

    __slots__ = ("_mean", "_spread")

    def __init__(self) -> None:
        self._mean: float | None = None
        self._spread = 0.0

    def sample(self, seconds: float) -> None:
        """A measurement of one transmission, never from one copy to another's receipt (Karn)."""
        if self._mean is None:
            self._mean, self._spread = seconds, seconds / 2
            return
        self._spread += (abs(self._mean - seconds) - self._spread) / 4
        self._mean += (seconds - self._mean) / 8

    @property
    def timeout(self) -> float:
        """Seconds after which a push without receipt is sent again."""
        if self._mean is None:
            return RTO_FIRST
        return min(max(self._mean + 4 * self._spread, RTO_FLOOR), RTT_CEILING)

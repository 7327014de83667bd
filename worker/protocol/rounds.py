"""What the worker's core keeps of a transfer: operations, streams, rounds and flights.

An Op is one tensor's part in one version, as the training thread submitted it. A Stream is the
sequence of versions of one unit; it has at most one open round, so version v + 1 waits until sum(v)
is in (V2). A Flight is one slice of the open round on its way.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from gradsum.errors import GradsumError
from gradsum.proto import data
from gradsum.proto.data import Frame, Header, new_header
from gradsum.proto.dtypes import CODES, code_of, dense
from gradsum.scheduler.plan.policy import STATE, SUM
from gradsum.scheduler.plan.slicing import Slice, Unit
from gradsum.worker.protocol.phases import TRANSITIONS, Phase, Trigger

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
    """A device event, such as a CUDA event."""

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

    def release_references(self) -> None:
        """It is complete: handles that somebody keeps do not keep tensors alive, nor does a cycle
        of references, which would stay until Python collects garbage."""
        self.handle = self.sink = self.source = None


class Flight:
    """One slice of a round. pushed: it has been sent before. kept: its copy in shared memory. sum:
    as it was received, until it is stable."""

    __slots__ = ("kept", "phase", "pushed", "round", "slice", "sum")

    def __init__(self, round_: UnitRound, slice_: Slice) -> None:
        self.round = round_
        self.slice = slice_
        self.phase = Phase.HELD
        self.pushed = False
        self.kept: Any = None
        self.sum: tuple[Header, memoryview | None] | None = None

    def advance(self, trigger: Trigger) -> bool:
        """Make the transition for ``trigger``. Returns False if this phase has none."""
        sources, target = TRANSITIONS[trigger]
        if self.phase not in sources:
            return False
        self.phase = target
        return True


class ReturnedSum:
    """A sum on its way back to a server that has taken over the slice of a lost one (E4)."""

    __slots__ = ("flight",)

    def __init__(self, flight: Flight) -> None:
        self.flight = flight


class UnitRound:
    """The open version of a unit, or the last one while its sum is retained (E5).

    left: slices whose sum has not arrived; unstable: those that are not stable. pull_due: when to
    ask which ranks are missing.
    """

    __slots__ = (
        "abandoned",
        "average",
        "copied",
        "dense",
        "error",
        "flights",
        "left",
        "left_at_pull",
        "mask",
        "ops",
        "priority",
        "pull_due",
        "pull_wait",
        "source",
        "stream",
        "unstable",
        "version",
    )

    def __init__(self, stream: Stream, version: int, ops: tuple[Op, ...]) -> None:
        self.stream = stream
        self.version = version
        self.ops = ops
        self.priority, self.average = ops[0].priority if ops else 0, True
        for op in ops:
            self.priority = min(self.priority, op.priority)
            self.average &= op.sink is None or bool(op.sink.average)
        self.mask = b""
        self.source: memoryview | None = None
        self.flights = [Flight(self, slice_) for slice_ in stream.unit.slices]
        self.left = self.left_at_pull = self.unstable = len(self.flights)
        self.error: Callable[[Op], GradsumError] | None = None
        self.abandoned = False
        self.copied = False
        self.dense = False  # a coded tensor is pushed as float32: a relay codes the machine's sum
        self.pull_due = self.pull_wait = 0.0

    def build_push(self, slice_: Slice, epoch: int) -> Frame:
        """Return the frame that pushes a slice."""
        stream, (index, start, length, server, _) = self.stream, slice_
        kind, encoding, payload = data.PUSH, stream.encoding, None
        if self.dense:
            start, length = dense(stream.unit.wire, start), dense(stream.unit.wire, length)
            encoding = CODES["float32"]
        if self.source is None:
            kind, length = data.ABSENT, 0
        else:
            payload = self.source[start : start + length]
        header = new_header(
            (
                kind,
                epoch,
                stream.unit.key,
                index,
                self.version,
                self.priority,
                encoding,
                0,
                length,
                int(self.average),
                int(payload is not None),
                self.mask,
            )
        )
        return Frame(server, header, payload)

    def release_source(self) -> None:
        """Drop the references to the caller's memory, since the sum is complete (E5)."""
        self.ops = ()
        self.source = None

    def keep_source(self) -> None:
        """The caller may write to a broadcast's memory now, but if a server is lost before all have
        read it, it must be pushed again: keep a copy."""
        if self.source is not None and not self.copied:
            self.source, self.copied = memoryview(bytes(self.source)), True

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
    """The versions of one unit, and what the plan says about it. writes, reads: whether this
    process pushes it, and receives its sums."""

    __slots__ = (
        "_buffer",
        "_given",
        "base",
        "broadcast",
        "encoding",
        "last",
        "reads",
        "round",
        "running",
        "spare",
        "unit",
        "writes",
    )

    def __init__(self, unit: Unit, base: int, *, writes: bool, reads: bool) -> None:
        self.unit = unit
        self.writes = writes
        self.reads = reads
        self.encoding = code_of(unit.wire)
        self.broadcast = unit.policy.kind != SUM
        self.running = unit.policy.op == STATE
        self.base = base
        self.round: UnitRound | None = None
        self.last: UnitRound | None = None
        self.spare: UnitRound | None = None  # a running value that is kept for others (R3)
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

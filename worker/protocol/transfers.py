"""The worker's per-transfer state: operations, streams, rounds and slices in flight.

An Op is one version of one tensor, as submitted by a training thread. A unit is a tensor or a
buffer of packed tensors, and a Stream is the sequence of its versions. A stream has at most one
open round, so version v + 1 waits for the sum of v (V2). A Flight is one slice of a round.

A UnitRound covers all slices of a unit. A server's round (server/protocol/rounds.py) covers one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol

from gradsum.errors import GradsumError
from gradsum.proto import data
from gradsum.proto.data import Frame, Header, new_header
from gradsum.proto.dtypes import CODES, code_of, dense
from gradsum.scheduler.plan.policy import STATE, SUM
from gradsum.scheduler.plan.slicing import Slice, Unit
from gradsum.worker.protocol.phases import TRANSITIONS, Phase, Trigger

NO_KEY: Final = -1
"""The key of a sum in one hop, whose name is not registered."""

Allocate = Callable[[int], memoryview]
"""A function that allocates the given number of writable bytes."""


def private(nbytes: int) -> memoryview:
    """Allocate memory that is not shared with other processes."""
    return memoryview(bytearray(nbytes))


class Outcome(NamedTuple):
    """The result of a sum: whether any rank contributed (V5), and the divisor for the mean."""

    present: bool
    members: int


class Progress(NamedTuple):
    """The progress of a pending operation.

    Attributes:
        unit: The key of its buffer.
        slices: Slice counts by phase; "held" if blocked by an earlier version, a fence or a copy.
        lacks: Tensors in the same buffer that this rank must submit before the round can start.
    """

    unit: int
    slices: dict[str, int]
    lacks: tuple[str, ...]


class Ready(Protocol):
    """A device event, such as a CUDA event."""

    def done(self) -> bool:
        """Return whether the device has reached this event."""

    def wait(self) -> None:
        """Block until the device has reached this event."""


class PartlyReady(Ready, Protocol):
    """The end of a copy from a device whose first bytes may be sent before the others arrive."""

    def count_ready(self) -> int:
        """Return how many of the first bytes are on the host, without blocking."""


class Sink(Protocol):
    """Receives the sum of one tensor, slice by slice, on the I/O thread."""

    average: bool
    """Whether the caller wants the mean, which lets servers divide before they round."""

    @property
    def needs_completion(self) -> bool:
        """Whether ``mark_complete`` may release the GIL, and so runs on the completion thread."""

    def write(
        self, offset: int, payload: memoryview, members: int, exponent: int
    ) -> Callable[[], None] | None:
        """Write a slice of the sum, in wire format, at byte ``offset`` of the tensor.

        ``members`` is the divisor for the mean. Must not keep a reference to ``payload``.

        Returns:
            None, or work that can begin before the sum is complete. The caller may run it on the
            completion thread, in order and after the deferred writes, or leave it to
            ``mark_complete``.
        """

    def mark_complete(self) -> None:
        """Start any post-processing, once all slices of the sum have been written."""


class Op:
    """A submitted sum or broadcast of one version of a tensor.

    ``source`` is None if this rank contributes nothing (ABSENT) or receives a broadcast. ``ready``
    is the event to wait for while ``source`` is being copied from a device, otherwise None.
    Until then, only its first ``staged`` bytes are valid. ``is_strict`` demands rank order (S6).
    """

    __slots__ = (
        "handle",
        "is_strict",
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
        "staged",
        "unseeded",
        "version",
    )

    mask = b""
    """The bitmask of pushed tensors in a PackedOp; otherwise empty."""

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
        self.is_strict = False
        self.staged = 0
        self.since = 0.0
        self.present = False
        self.members = 0
        self.missing: tuple[int, ...] | None = None
        self.unseeded = False  # a running value whose root has not pushed yet

    @property
    def outcome(self) -> Outcome:
        """Whether any rank contributed, and the divisor for the mean. Valid once complete."""
        return Outcome(self.present, self.members)

    def release_references(self) -> None:
        """Drop a completed operation's references, so that no handle or cycle keeps its tensors."""
        self.handle = self.sink = self.source = None


class Flight:
    """The transfer state of one tensor slice during one sum or broadcast.

    Attributes:
        pushed: Whether it has been sent at least once.
        kept: Its copy in shared memory, if any.
        sum: The received sum, retained until all ranks have it.
    """

    __slots__ = ("kept", "phase", "pushed", "round", "slice", "sum")

    def __init__(self, round_: UnitRound, slice_: Slice) -> None:
        self.round = round_
        self.slice = slice_
        self.phase = Phase.HELD
        self.pushed = False
        self.kept: Any = None
        self.sum: tuple[Header, memoryview | None] | None = None

    def advance(self, trigger: Trigger) -> bool:
        """Move the slice to its next phase.

        Return False if ``trigger`` does not apply in this one.
        """
        sources, target = TRANSITIONS[trigger]
        if self.phase not in sources:
            return False
        self.phase = target
        return True


class ReturnedSum:
    """A received sum that this worker sends to the replacement of a lost server (E4).

    ``mask`` replaces that of the sum, unless it is None.
    """

    __slots__ = ("flight", "mask")

    def __init__(self, flight: Flight, mask: bytes | None = None) -> None:
        self.flight = flight
        self.mask = mask


class UnitRound:
    """The transfer of one version of a tensor or packed buffer, kept as long as its sum (E5).

    Attributes:
        left: The number of slices whose sum has not arrived.
        unstable: The number of slices whose sum other ranks may still need.
        pull_due: When to ask the servers which ranks are missing.
        released: The number of slices queued so far, if it opened during the copy of its source.
    """

    __slots__ = (
        "abandoned",
        "average",
        "awaits_sums",
        "copied",
        "dense",
        "error",
        "flights",
        "is_strict",
        "left",
        "left_at_pull",
        "mask",
        "ops",
        "priority",
        "pull_due",
        "pull_wait",
        "released",
        "source",
        "stream",
        "unstable",
        "version",
    )

    def __init__(self, stream: Stream, version: int, ops: tuple[Op, ...]) -> None:
        self.stream = stream
        self.awaits_sums = not stream.broadcast  # so its pushes count in the window (F7)
        self.version = version
        self.ops = ops
        self.priority = ops[0].priority if ops else 0
        self.average = True
        self.is_strict = False
        for op in ops:
            if op.is_strict:
                self.is_strict = True
            self.priority = min(self.priority, op.priority)
            if op.sink is not None and not op.sink.average:
                self.average = False
        self.mask = b""
        self.source: memoryview | None = None
        self.flights = [Flight(self, slice_) for slice_ in stream.unit.slices]
        self.left = self.left_at_pull = self.unstable = len(self.flights)
        self.error: Callable[[Op], GradsumError] | None = None
        self.abandoned = False
        self.copied = False
        self.dense = False  # pushed as float32, because the relay compresses the machine's sum
        self.pull_due = self.pull_wait = 0.0
        self.released = 0

    def build_push(self, slice_: Slice, epoch: int) -> Frame:
        """Return the data frame that sends this rank's contribution to a tensor slice."""
        stream = self.stream
        start = slice_.offset
        length = slice_.length
        encoding = stream.encoding
        if self.dense:
            start = dense(stream.unit.wire, start)
            length = dense(stream.unit.wire, length)
            encoding = CODES["float32"]
        if self.source is None:
            kind = data.ABSENT
            payload = None
            length = 0
        else:
            kind = data.PUSH
            payload = self.source[start : start + length]
        exponent = data.STRICT_ORDER if self.is_strict else 0
        members = 1 if self.average else 0  # 0 asks for the sum itself
        present = 0 if payload is None else 1
        # For speed, the fields are given in order: Header() would be a Python call for each slice.
        header = new_header(
            (
                kind,
                epoch,
                stream.unit.key,
                slice_.number,
                self.version,
                self.priority,
                encoding,
                exponent,
                length,
                members,
                present,
                self.mask,
            )
        )
        return Frame(slice_.server, header, payload)

    def release_source(self) -> None:
        """Drop the references to the caller's memory, since the sum is complete (E5)."""
        self.ops = ()
        self.source = None

    def keep_source(self) -> None:
        """Copy a broadcast's input so that the caller can reuse it.

        The copy is resent if a server is lost before all ranks have received it.
        """
        if self.source is not None and not self.copied:
            self.source, self.copied = memoryview(bytes(self.source)), True

    def pack(self, allocate: Allocate) -> None:
        """Set the bytes to push: a single tensor in place, or several copied into one buffer."""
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
    """The transfer state of a tensor or packed buffer across versions.

    ``writes`` and ``reads`` tell whether this process pushes it and receives its sums.
    """

    __slots__ = (
        "_buffer",
        "_given",
        "awaited",
        "base",
        "broadcast",
        "encoding",
        "group",
        "last",
        "reads",
        "round",
        "running",
        "backup",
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
        self.group = unit.policy.kind, unit.policy.op, unit.policy.ranks  # who waits for whom
        self.base = base
        self.round: UnitRound | None = None
        self.last: UnitRound | None = None
        self.backup: UnitRound | None = None  # a running value that is kept for others (R3)
        self.awaited: dict[int, int] = {}  # by slice: the version that a server waits for (F3)
        self._buffer: memoryview | None = None
        self._given = 0

    def gather(self, given: Callable[[int], bool]) -> bool:
        """Return whether ``given(key)`` holds for every tensor in the buffer.

        Each call resumes where the previous one stopped.
        """
        members = self.unit.members
        while self._given < len(members) and given(members[self._given].key):
            self._given += 1
        if self._given < len(members):
            return False
        self._given = 0
        return all(given(member.key) for member in members)

    def buffer(self, allocate: Allocate) -> memoryview:
        """Return the buffer into which small tensors are packed, allocating it on first use.

        It can be reused, because only one sum of these tensors is in flight at a time.
        """
        if self._buffer is None:
            self._buffer = allocate(self.unit.nbytes)
        return self._buffer

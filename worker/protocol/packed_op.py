"""PackedOp: one operation for all tensors of a packed unit, which the caller has packed itself.

It sends the same bytes as one operation per tensor, so ranks need not agree on which form they use.
If the plan packs the tensors differently, as it may after a fence, the operation is split into one
part per tensor and completes with the last of them.
"""

from __future__ import annotations

from gradsum.scheduler.plan.slicing import Layout, Slice, UnitMember
from gradsum.scheduler.plan.table import Table
from gradsum.worker.protocol.transfers import Op, Ready, Sink


class PackedOp(Op):
    """An operation on several tensors that share a buffer, with the key and name of the first.

    Attributes:
        tensors: Their offsets in ``source`` and in the sink.
        pushed: Bit i is set if this rank pushes tensor i. The bytes of the others are zero.
        summed: Bit i is set if any rank pushed tensor i (V5).
        parts: The per-tensor operations that are still pending after ``split``.
    """

    __slots__ = ("mask", "parts", "pushed", "summed", "tensors")

    def __init__(
        self,
        tensors: tuple[UnitMember, ...],
        pushed: int,
        name: str,
        version: int,
        source: memoryview | None,
        sink: Sink | None,
        priority: int,
        ready: Ready | None = None,
    ) -> None:
        super().__init__(tensors[0].key, name, version, source, sink, priority, None, ready)
        self.tensors = tensors
        self.pushed = self.summed = pushed
        self.mask = pushed.to_bytes((len(tensors) + 7) // 8, "little")
        self.parts: list[PartOp] = []

    def fits(self, layout: Layout | None) -> bool:
        """Return whether the layout packs exactly these tensors into one buffer."""
        unit = None if layout is None else layout.unit_of.get(self.key)
        if unit is None or not unit.packed or unit.members != self.tensors:
            return False
        return self.source is None or self.nbytes == unit.nbytes

    def record_sum(self, slice_: Slice, mask: bytes, members: int) -> None:
        """Record the divisor of a slice's sum, and which of its tensors any rank has pushed."""
        self.members = members
        if others := int.from_bytes(mask, "little") & ~self.summed:
            start, stop = slice_.offset, slice_.offset + slice_.length
            for index, (_, offset, length) in enumerate(self.tensors):
                if offset < stop and start < offset + length:
                    self.summed |= others & 1 << index
        self.present = self.summed != 0

    def split(self, table: Table) -> list[PartOp]:
        """Create one operation per tensor, to run instead of this one."""
        self.parts = [PartOp(self, i, table.name(t.key)) for i, t in enumerate(self.tensors)]
        return self.parts[:]


class PartOp(Op):
    """The operation on one tensor after a multi-tensor operation was split. It has no handle."""

    __slots__ = ("_index", "parent")

    def __init__(self, parent: PackedOp, index: int, name: str) -> None:
        key, offset, length = parent.tensors[index]
        source = None
        if parent.source is not None and parent.pushed >> index & 1:
            source = parent.source[offset : offset + length]
        sink = None if parent.sink is None else _OffsetSink(parent.sink, offset)
        super().__init__(
            key, name, parent.version, source, sink, parent.priority, None, parent.ready
        )
        self.since = parent.since
        self.is_strict = parent.is_strict
        self.parent = parent
        self._index = index

    def merge_outcome(self) -> bool:
        """Merge this tensor's result into the multi-tensor operation that it was split from.

        Return whether that operation is now complete.
        """
        parent = self.parent
        parent.members = self.members
        if self.present:
            parent.present = True
            parent.summed |= 1 << self._index
        parent.parts.remove(self)
        return not parent.parts


class _OffsetSink:
    """Writes one tensor's sum at its byte offset in the output of a multi-tensor operation."""

    needs_completion = False  # the operation that was split completes its own sink

    def __init__(self, sink: Sink, offset: int) -> None:
        self.average = sink.average
        self._sink = sink
        self._offset = offset

    def write(self, offset: int, payload: memoryview, members: int, exponent: int) -> None:
        self._sink.write(self._offset + offset, payload, members, exponent)

    def mark_complete(self) -> None: ...

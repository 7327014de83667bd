"""Cuts a call into windows, so that its scratch memory is bounded.

A window's rows are indexed by position, machine and element. The exchange fills or reduces the rows
of this rank's position, and NCCL or Gloo gathers or reduces over the positions, in a scratch
tensor. A rank that is alone on its machine needs none.

If a call has one flat tensor and each machine has consecutive ranks, the rows are strided views, so
the operators of a window do not grow with the ranks. Otherwise they are lists.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor

from gradsum.worker.data_parallel.hierarchical.ranks import MachineRanks
from gradsum.worker.data_parallel.sharded.cache import Bytes
from gradsum.worker.data_parallel.sharded.calls import Call
from gradsum.worker.tensors.host_buffers import ALIGNMENT, align_size
from gradsum.worker.tensors.staging_ring import SegmentPool
from gradsum.worker.tensors.wire_bytes import borrow_memory

SCRATCH_SHARE: Final = 8
"""A window takes at most this part of ``staging_bytes``, on the device and in pinned memory."""

type Rows = Tensor | list[Tensor]

_full_devices: Final[set[torch.device]] = set()


class Scratch(NamedTuple):
    """The copy of a window on which NCCL or Gloo works.

    Attributes:
        padded: A contiguous matrix with an aligned row for each rank, or NCCL would be slow.
        rows: The same without the padding, shaped like the window's ``rows``.
        column: The part that corresponds to the window's ``column``.
    """

    padded: Tensor
    rows: Tensor
    column: Tensor


class Window(NamedTuple):
    """The elements ``span`` of all shards, in the call's own tensors.

    Attributes:
        rows: The part of each rank.
        column: Those of this rank and its counterparts.
        scratch: None if this rank is alone on its machine. All windows of a call share its memory.
    """

    span: slice
    rows: Rows
    column: Rows
    scratch: Scratch | None

    @property
    def local_column(self) -> Rows:
        """The column that the call within the machine reads or writes."""
        return self.column if self.scratch is None else self.scratch.column


class WindowLayout:
    """The windows of a process group of ``ranks``, which are equal on all of them."""

    def __init__(self, machines: MachineRanks, ranks: Sequence[int], staging_bytes: int) -> None:
        self._machines = len(machines.rows)
        self._positions = len(machines.here)
        self._position = machines.here.index(machines.rank)
        self._column = slice(self._position * self._machines, (self._position + 1) * self._machines)
        columns = zip(*machines.rows, strict=True)
        self._by_position = [ranks.index(rank) for column in columns for rank in column]
        self._is_consecutive = [rank for row in machines.rows for rank in row] == list(ranks)
        most = max(staging_bytes // SCRATCH_SHARE // len(ranks), ALIGNMENT)
        self._row_bytes = 1 << most.bit_length() - 1

    def measure_row(self, call: Call) -> int:
        """Return the aligned size of the longest row in the windows of a call."""
        return align_size(min(call.shard_bytes, self._row_bytes))

    def allocate_scratch(self, call: Call) -> Tensor | None:
        """Return the flat bytes for the scratch tensors of a call, if it needs any."""
        if self._positions == 1:
            return None
        nbytes = len(self._by_position) * self.measure_row(call)
        return torch.empty(nbytes, dtype=torch.uint8, device=call.device)

    def list_windows(self, full: list[Tensor], memory: Tensor | None) -> list[Window]:
        """Return the windows of all shards, which are in one flat tensor, or in one each."""
        first = full[0]
        length = len(first) * len(full) // len(self._by_position)
        step = self._row_bytes // first.itemsize
        if first.is_cpu and memory is None:
            step = length
        rows, column = self._arrange_shards(full)
        windows = []
        scratch = None
        for start in range(0, length, step):
            span = slice(start, min(start + step, length))
            count = span.stop - start
            if memory is not None and (scratch is None or count < step):
                scratch = self._view_scratch(memory.view(first.dtype), count, rows)
            windows.append(Window(span, _cut_rows(rows, span), _cut_rows(column, span), scratch))
        return windows

    def _arrange_shards(self, full: list[Tensor]) -> tuple[Rows, Rows]:
        """Return all shards by position and machine, and those of this rank's position."""
        if len(full) == 1 and self._is_consecutive:
            grid = full[0].view(self._machines, self._positions, -1).transpose(0, 1)
            return grid, grid[self._position]
        if len(full) == 1:
            full = list(full[0].chunk(len(self._by_position)))
        shards = [full[index] for index in self._by_position]
        return shards, shards[self._column]

    def _view_scratch(self, memory: Tensor, length: int, like: Rows) -> Scratch:
        pitch = align_size(length * memory.itemsize) // memory.itemsize
        padded = view_rows(memory, len(self._by_position), pitch)
        rows = padded[:, :length]
        column = rows[self._column]
        if isinstance(like, Tensor):
            rows = rows.view(self._positions, self._machines, length)
        return Scratch(padded, rows, column)


def create_segments(staging_bytes: int, world_size: int) -> SegmentPool:
    """Return the pool of pinned memory for scatters. A segment can hold any window."""
    largest = max(staging_bytes // SCRATCH_SHARE, world_size * ALIGNMENT)
    return SegmentPool(staging_bytes, share=0.5, segment_bytes=1 << (largest - 1).bit_length())


def _cut_rows(rows: Rows, span: slice) -> Rows:
    if isinstance(rows, Tensor):
        return rows[..., span]
    return [row[span] for row in rows]


def view_rows(flat: Tensor, count: int, length: int) -> Tensor:
    """View the start of a flat tensor as a contiguous matrix."""
    return flat[: count * length].view(count, length)


def to_array(tensor: Tensor) -> Bytes:
    """Return the bytes of a tensor in host memory, without a copy."""
    return borrow_memory(tensor.view(torch.uint8)).numpy()


def to_arrays(rows: Rows) -> list[Bytes]:
    """Return the bytes of each row in host memory, without a copy."""
    if isinstance(rows, Tensor):
        return list(to_array(rows))
    return list(map(to_array, rows))


def copy_rows(target: Rows, source: Rows) -> None:
    """Copy rows without blocking, unless they are the target's own memory.

    Torch moves strided rows over the bus through a temporary tensor on the device. That does not
    pay for two rows, and a full GPU may have no room for it, so these are copied one by one.
    """
    if isinstance(target, Tensor) and isinstance(source, Tensor):
        if target.data_ptr() == source.data_ptr():
            return
        if target.device == source.device or (target.is_contiguous() and source.is_contiguous()):
            target.copy_(source, non_blocking=True)
            return
        device = source.device if target.is_cpu else target.device
        if len(target) > 2 and device not in _full_devices:
            try:
                target.copy_(source, non_blocking=True)
                return
            except torch.cuda.OutOfMemoryError:  # each further attempt would empty torch's cache
                _full_devices.add(device)
    for target_row, source_row in zip(target, source, strict=True):
        if target_row.data_ptr() != source_row.data_ptr():
            target_row.copy_(source_row, non_blocking=True)

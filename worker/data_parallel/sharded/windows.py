"""Cuts a call into windows, so that its scratch memory is bounded.

A window's scratch tensor is indexed by position, machine and element. The exchange fills or reduces
the rows of this rank's position, and NCCL or Gloo gathers or reduces over the positions. A rank
that is alone on its machine needs no scratch tensor, and uses the rows of the call itself.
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
from gradsum.worker.tensors.lanes import lanes_of
from gradsum.worker.tensors.staging_ring import SegmentPool
from gradsum.worker.tensors.wire_bytes import borrow_memory

SCRATCH_SHARE: Final = 8
"""A window takes at most this part of ``staging_bytes``, on the device and in pinned memory."""


class Scratch(NamedTuple):
    """The flat bytes for the windows of one call. A gather on a GPU alternates in ``pinned``."""

    memory: Tensor | None
    pinned: list[Tensor]


class Window(NamedTuple):
    """The memory for the elements ``span`` of all shards.

    Attributes:
        padded: The scratch tensor, if any, with an aligned row for each rank.
        rows: The part of each rank, in the order of the process group.
        column: Those of this rank and its counterparts.
        host: The same in pinned memory, if the call has any.
    """

    span: slice
    padded: Tensor | None
    rows: list[Tensor]
    column: list[Tensor]
    host: list[Tensor]


class WindowLayout:
    """The windows of a process group of ``ranks``, which are equal on all of them."""

    def __init__(self, machines: MachineRanks, ranks: Sequence[int], staging_bytes: int) -> None:
        position = machines.here.index(machines.rank)
        self._column = [ranks.index(row[position]) for row in machines.rows]
        by_position = [rank for column in zip(*machines.rows, strict=True) for rank in column]
        self._order = [by_position.index(rank) for rank in ranks]
        self._is_alone = len(machines.here) == 1
        most = max(staging_bytes // SCRATCH_SHARE // len(ranks), ALIGNMENT)
        self._row_bytes = 1 << most.bit_length() - 1

    def allocate_scratch(self, call: Call) -> Scratch:
        """Return the scratch memory of a call."""
        largest = max(pair.shard.nbytes for pair in call.pairs)
        row = align_size(min(largest, self._row_bytes))
        memory, pinned = None, []
        if not self._is_alone:
            memory = torch.empty(len(self._order) * row, dtype=torch.uint8, device=call.device)
        if not call.op and (lanes := lanes_of(call.device)) is not None:
            count = 2 if largest > row else 1
            pinned = [lanes.allocate_pinned(len(self._column) * row) for _ in range(count)]
        return Scratch(memory, pinned)

    def list_windows(self, shards: list[Tensor], scratch: Scratch) -> list[Window]:
        """Return the windows for the flat shards of all ranks."""
        first, windows = shards[0], []
        step = self._row_bytes // first.itemsize
        if first.is_cpu and self._is_alone:
            step = len(first)
        for index, start in enumerate(range(0, len(first), step)):
            span, padded = slice(start, start + step), None
            row = first[span]
            if scratch.memory is None:
                rows = [shard[span] for shard in shards]
            else:
                padded = _view_padded(scratch.memory, len(shards), row)
                by_position = view_rows(scratch.memory, len(shards), row)
                rows = [by_position[place] for place in self._order]
            host = column = [rows[rank] for rank in self._column]
            if scratch.pinned:
                host = view_rows(scratch.pinned[index % 2], len(column), row)
            windows.append(Window(span, padded, rows, column, host))
        return windows


def create_segments(staging_bytes: int, world_size: int) -> SegmentPool:
    """Return the pool of pinned memory for scatters. A segment can hold any window."""
    largest = max(staging_bytes // SCRATCH_SHARE, world_size * ALIGNMENT)
    return SegmentPool(staging_bytes, share=0.5, segment_bytes=1 << (largest - 1).bit_length())


def _view_padded(memory: Tensor, rows: int, like: Tensor) -> Tensor:
    return memory[: rows * align_size(like.nbytes)].view(like.dtype).view(rows, -1)


def view_rows(memory: Tensor, rows: int, like: Tensor) -> list[Tensor]:
    """View flat bytes as rows like a flat tensor. They are aligned, or NCCL would be slow."""
    return list(_view_padded(memory, rows, like)[:, : len(like)].unbind())


def to_arrays(rows: Sequence[Tensor]) -> list[Bytes]:
    """Return the bytes of flat tensors in host memory, without a copy."""
    return [borrow_memory(row.view(torch.uint8)).numpy() for row in rows]


def copy_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy each source that is not its target's own memory, without blocking."""
    for target, source in zip(targets, sources, strict=True):
        if target.data_ptr() != source.data_ptr():
            target.copy_(source, non_blocking=True)

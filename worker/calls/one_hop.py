"""Starts the sum of a tensor on any device in one hop, without the servers.

Such a sum needs no registered name, so its first call is as fast as any other. A tensor is cut into
chunks, whose copies from and to a device overlap with the transfer of the others.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

import torch

from gradsum.errors import GradsumError
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.chunks import Chunks, HandleGroup, flatten, join_handles
from gradsum.worker.calls.entry import Sum
from gradsum.worker.interfaces import Handle
from gradsum.worker.protocol.transfers import Ready, Sink
from gradsum.worker.tensors.lanes import lanes_of
from gradsum.worker.tensors.sinks import IdentitySink, TensorSink
from gradsum.worker.tensors.staging import PushSource
from gradsum.worker.tensors.wire_bytes import host_copy, view_bytes

type Stage = Callable[[torch.Tensor], tuple[TensorSink, PushSource]]
"""Starts to copy a chunk to pinned memory, from which its sink later uploads the sum."""


class OneHop(Protocol):
    """Sums host memory directly between ranks.

    Attributes:
        chunk_bytes: The size of the largest chunk, which is equal on all ranks.
    """

    chunk_bytes: int

    def accepts(self, ranks: tuple[int, ...], nbytes: int) -> bool:
        """Return whether a sum among ``ranks``, or with () among all, takes one hop on each."""

    def start_sum(
        self,
        name: str,
        spec: TensorSpec,
        source: memoryview | None,
        *,
        average: bool,
        sink: Sink | None = None,
        ready: Ready | None = None,
    ) -> Handle:
        """Start to replace ``source`` by its sum. The sums of one name are paired in their order.

        Args:
            name: Must stand for one length of ``source``.
            spec: Gives the element type and the ranks.
            source: None if this rank neither contributes to the sum nor reads it.
            sink: Is told when the sum is complete.
            ready: The event after which ``source`` is valid.
        """

    def abandon(self, prefixes: tuple[str, ...], error: GradsumError) -> None:
        """Fail the sums whose names have these prefixes. Their memory is not used afterward."""


def sum_in_one_hop(
    route: OneHop, tensor: torch.Tensor, spec: TensorSpec, stage: Stage, *, average: bool
) -> Sum:
    """Start the sum or mean of a dense tensor in place."""
    lanes = lanes_of(tensor.device)
    handles, sinks = [], []
    if lanes is None:
        flat = host_copy(tensor)
        memory, step = view_bytes(flat), route.chunk_bytes
        owner = IdentitySink(flat)  # keeps that memory alive while the sum runs
        for number, name in enumerate(_name_chunks(route, spec)):
            source = memory[number * step : (number + 1) * step]
            handles.append(route.start_sum(name, spec, source, average=average, sink=owner))
    else:
        lanes.require_no_capture(spec.name)
        flat = flatten(tensor)
        chunks = flat.split(route.chunk_bytes // flat.itemsize)
        for name, chunk in zip(_name_chunks(route, spec), chunks, strict=True):
            sink, (staged, ready) = stage(chunk)
            sinks.append(sink)
            handle = route.start_sum(name, spec, staged, average=average, sink=sink, ready=ready)
            handles.append(handle)
    return Sum(tensor, Chunks(tensor, flat, sinks), join_handles(spec.name, handles))


def skip_in_one_hop(route: OneHop, spec: TensorSpec) -> HandleGroup:
    """Take part in a sum without contributing to it or reading it."""
    names = _name_chunks(route, spec)
    return HandleGroup(spec.name, [route.start_sum(it, spec, None, average=False) for it in names])


def _name_chunks(route: OneHop, spec: TensorSpec) -> list[str]:
    count = -(-spec.nbytes // route.chunk_bytes)
    return [spec.name] if count == 1 else [f"{spec.name}#{number}" for number in range(count)]

"""Sums of one series, which pass through a bounded amount of host memory (staging_ring.py).

All ranks must start the sums of a series in one order, as DDP and FSDP2 do. Each chunk has a name
of its own, and all are submitted at once, so fences and deadlines treat them like any other sum.
"""

from __future__ import annotations

from functools import partial
from typing import Protocol, cast

import torch

from gradsum.errors import GradsumError
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.chunks import Chunks, HandleGroup, flatten, join_handles
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Prepare, Sum, Through
from gradsum.worker.calls.memory_forecast import check_host_memory
from gradsum.worker.calls.one_hop import OneHop, skip_in_one_hop, sum_in_one_hop
from gradsum.worker.calls.reservations import enter_sums, pool_of
from gradsum.worker.interfaces import Result
from gradsum.worker.tensors import lanes as devices
from gradsum.worker.tensors.host_buffers import release_unused
from gradsum.worker.tensors.sinks import Discard, TensorSink
from gradsum.worker.tensors.staging import PushSource
from gradsum.worker.tensors.staging_ring import SegmentPool, StagingRing
from gradsum.worker.tensors.wire_bytes import SUMMABLE


class Series(Protocol):
    """Runs the sums of one model or process group, which all ranks start in one order."""

    def supports(self, tensor: torch.Tensor) -> bool:
        """Return whether ``sum_in_place`` accepts a tensor. The answer is the same on all ranks."""

    def list_specs(self, spec: TensorSpec) -> list[TensorSpec]:
        """Return the tensors that this rank sends for a sum."""

    def sum_in_place(
        self,
        tensor: torch.Tensor,
        spec: TensorSpec,
        *,
        average: bool,
        priority: int,
        prepare: Prepare | None = None,
    ) -> Sum:
        """Start the sum or mean of a dense tensor. Call ``collect`` afterward."""

    def last_bucket_started(self) -> None:
        """Note that a backward pass starts no further sums. ``collect`` follows when it ends."""

    def collect(self) -> None:
        """Let the sums that have been started complete. This may block."""


class ChunkedSums:
    """A series whose tensors are sent whole.

    Args:
        route: Replaces that of their policies.
        one_hop: Takes the sums that it accepts. The others go to the servers.
    """

    def __init__(self, client: Client, route: str = "", one_hop: OneHop | None = None) -> None:
        self._client = client
        self._one_hop = one_hop
        self.route = route
        self._pool = client.features.find(SegmentPool) or client.features.keep(
            SegmentPool(client.session.settings.staging_bytes)
        )
        self._rings: dict[torch.device, StagingRing] = {}

    @property
    def chunk_bytes(self) -> int:
        """The size of the largest chunk."""
        return self._pool.segment_bytes

    def supports(self, tensor: torch.Tensor) -> bool:
        return tensor.dtype in SUMMABLE and tensor.numel() > 0

    def list_specs(self, spec: TensorSpec) -> list[TensorSpec]:
        count = torch.Size(spec.shape).numel()
        step = self.chunk_bytes // (spec.nbytes // count)
        policy = spec.policy._replace(route=self.route or spec.policy.route)
        return [
            spec._replace(name=f"{spec.name}#{n}", shape=(min(step, count - start),), policy=policy)
            for n, start in enumerate(range(0, count, step))
        ]

    def sum_in_place(
        self,
        tensor: torch.Tensor,
        spec: TensorSpec,
        *,
        average: bool,
        priority: int,
        prepare: Prepare | None = None,  # chunks are never compressed
        through: Through | None = None,
    ) -> Sum:
        """Start the sum or mean of a dense tensor. ``through`` wraps the sink of each chunk."""
        client, session = self._client, self._client.session
        lanes = devices.lanes_of(tensor.device)
        if lanes is not None:
            lanes.require_no_capture(spec.name)
            release_unused(lanes)
        if through is None and (one_hop := self._find_one_hop(spec)):
            stage = partial(self._stage_chunk, spec.wire, average)
            return sum_in_one_hop(one_hop, tensor, spec, stage, average=average)
        flat = flatten(tensor)
        specs = self.list_specs(spec)
        check_host_memory(client, specs, tensor.device, self._pool.pinned_bytes if lanes else None)
        chunks = flat.split([each.shape[0] for each in specs])
        parts: list[Result] = []
        handles = []
        for chunk, each, entry in zip(chunks, specs, enter_sums(client, specs), strict=True):
            if lanes is None:
                part = entry.sum(session, chunk, chunk, average=average, priority=priority)
                parts.append(part)
                handles.append(part.handle)
            else:
                sink, (source, ready) = self._stage_chunk(each.wire, average, chunk)
                wrapped = sink if through is None else through(sink)
                parts.append(sink)
                handles.append(entry.submit(session, source, wrapped, priority, ready))
            pool_of(client, each).track(each, handles[-1])
        return Sum(tensor, Chunks(tensor, flat, parts), join_handles(spec.name, handles))

    def _find_one_hop(self, spec: TensorSpec) -> OneHop | None:
        if self._one_hop is not None and self._one_hop.accepts(spec.policy.ranks, spec.nbytes):
            return self._one_hop
        return None

    def _stage_chunk(
        self, wire: str, average: bool, chunk: torch.Tensor
    ) -> tuple[TensorSink, PushSource]:
        lanes = cast(devices.Lanes, devices.lanes_of(chunk.device))
        if chunk.device not in self._rings:
            self._rings[chunk.device] = StagingRing(self._pool, lanes)
        return self._rings[chunk.device].stage_chunk(chunk, wire, average, lanes.record_event())

    def skip_sum(self, spec: TensorSpec, priority: int) -> HandleGroup:
        """Take part in a sum without contributing to it or reading it."""
        if one_hop := self._find_one_hop(spec):
            return skip_in_one_hop(one_hop, spec)
        entries = enter_sums(self._client, self.list_specs(spec))
        handles = [each.submit(self._client.session, None, Discard(), priority) for each in entries]
        return HandleGroup(spec.name, handles)

    def last_bucket_started(self) -> None:
        """Do nothing, like ``collect``."""

    def collect(self) -> None:
        """Do nothing, since these sums complete on their own."""

    def abort(self, error: GradsumError) -> None:
        """Release the host memory of these sums, which the session has abandoned."""
        for ring in list(self._rings.values()):
            ring.abandon()

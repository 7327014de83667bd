"""Sums of one series, which pass through a bounded amount of host memory (staging_ring.py).

All ranks must start the sums of a series in one order, as DDP and FSDP2 do. Each chunk has a name
of its own, and all are submitted at once, so fences and deadlines treat them like any other sum.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch

from gradsum.errors import GradsumError
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Sum, Through
from gradsum.worker.calls.memory_forecast import check_host_memory
from gradsum.worker.calls.reservations import enter_sums, pool_of
from gradsum.worker.interfaces import Result
from gradsum.worker.protocol.rounds import Outcome
from gradsum.worker.tensors import lanes as devices
from gradsum.worker.tensors.host_buffers import release_unused
from gradsum.worker.tensors.sinks import Discard
from gradsum.worker.tensors.staging_ring import SegmentPool, StagingRing
from gradsum.worker.tensors.wire_bytes import SUMMABLE


class Series(Protocol):
    """Runs the sums of one model or process group, which all ranks start in one order."""

    def supports(self, tensor: torch.Tensor) -> bool:
        """Return whether ``sum_in_place`` accepts a tensor. The answer is the same on all ranks."""

    def list_specs(self, spec: TensorSpec) -> list[TensorSpec]:
        """Return the tensors that this rank sends for a sum."""

    def sum_in_place(
        self, tensor: torch.Tensor, spec: TensorSpec, *, average: bool, priority: int
    ) -> Sum:
        """Start the sum or mean of a dense tensor. Call ``collect`` afterward."""

    def collect(self) -> None:
        """Let the sums that have been started complete. This may block."""


class HandleGroup:
    """The handle of a sum that consists of chunks."""

    def __init__(self, name: str, handles: Sequence[Any]) -> None:
        self.name = name
        self.handles = handles

    def done(self) -> bool:
        """Return whether all chunks have completed or failed."""
        return all(handle.done() for handle in reversed(self.handles))

    def wait(self, timeout: float | None = None) -> Outcome:
        """Block until all chunks have completed. Raise the first error, or StallTimeout."""
        deadline = time.monotonic() + (timeout or 0.0)
        outcome: Outcome = self.handles[0].wait(timeout)
        for handle in self.handles[1:]:
            handle.wait(None if timeout is None else max(deadline - time.monotonic(), 0.0))
        return outcome

    def add_done_callback(self, call: Callable[[], None]) -> None:
        """Register a callback to run when the last chunk completes or fails."""
        ended, count = itertools.count(1), len(self.handles)

        def count_chunk() -> None:
            if next(ended) == count:
                call()

        for handle in self.handles:
            handle.add_done_callback(count_chunk)

    def set_timeout(self, seconds: float) -> None:
        """Replace ``stall_timeout`` for all chunks."""
        for handle in self.handles:
            handle.set_timeout(seconds)

    def finish(self, error: GradsumError | None) -> None:
        """Fail the chunks that have not completed."""
        for handle in self.handles:
            handle.finish(error)


class Chunks:
    """The result of a sum that consists of chunks. ``flat`` may be a copy of ``tensor``."""

    def __init__(self, tensor: torch.Tensor, flat: torch.Tensor, parts: Sequence[Result]) -> None:
        self._tensor, self._flat, self._parts = tensor, flat, parts

    def finish(self) -> torch.Tensor:
        for part in self._parts:
            part.finish()
        if self._flat.data_ptr() != self._tensor.data_ptr():
            with torch.inference_mode():
                self._tensor.data.copy_(self._flat.view(self._tensor.shape))
        return self._tensor


def flatten(tensor: torch.Tensor) -> torch.Tensor:
    """Return a flat alias of a tensor's values, or a copy if they are not contiguous."""
    return tensor.data.resolve_conj().resolve_neg().contiguous().view(-1)


class ChunkedSums:
    """A series whose tensors go to the servers whole. ``route`` replaces that of their policies."""

    def __init__(self, client: Client, route: str = "") -> None:
        self._client = client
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
        through: Through | None = None,
    ) -> Sum:
        """Start the sum or mean of a dense tensor. ``through`` wraps the sink of each chunk."""
        client, session = self._client, self._client.session
        lanes = devices.lanes_of(tensor.device)
        if lanes is not None:
            lanes.require_no_capture(spec.name)
            release_unused(lanes)
        flat = flatten(tensor)
        specs = self.list_specs(spec)
        check_host_memory(client, specs, tensor.device, self._pool.pinned_bytes if lanes else None)
        chunks = flat.split([each.shape[0] for each in specs])
        start = None if lanes is None else lanes.record_event()
        parts: list[Result] = []
        handles = []
        for chunk, each, entry in zip(chunks, specs, enter_sums(client, specs), strict=True):
            if lanes is None or start is None:
                part = entry.sum(session, chunk, chunk, average=average, priority=priority)
                parts.append(part)
                handles.append(part.handle)
            else:
                if tensor.device not in self._rings:
                    self._rings[tensor.device] = StagingRing(self._pool, lanes)
                ring = self._rings[tensor.device]
                sink, (source, ready) = ring.stage_chunk(chunk, each.wire, average, start)
                wrapped = sink if through is None else through(sink)
                parts.append(sink)
                handles.append(entry.submit(session, source, wrapped, priority, ready))
            pool_of(client, each).track(each, handles[-1])
        return Sum(tensor, Chunks(tensor, flat, parts), _join_handles(spec.name, handles))

    def skip_sum(self, spec: TensorSpec, priority: int) -> HandleGroup:
        """Take part in a sum without contributing to it or reading it."""
        entries = enter_sums(self._client, self.list_specs(spec))
        handles = [each.submit(self._client.session, None, Discard(), priority) for each in entries]
        return HandleGroup(spec.name, handles)

    def collect(self) -> None:
        """Do nothing, since these sums complete on their own."""

    def abort(self, error: GradsumError) -> None:
        """Release the host memory of these sums, which the session has abandoned."""
        for ring in list(self._rings.values()):
            ring.abandon()


def _join_handles(name: str, handles: list[Any]) -> Any:
    return handles[0] if len(handles) == 1 else HandleGroup(name, handles)

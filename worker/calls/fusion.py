"""Tensor fusion: the small tensors of a list share one buffer, which is summed as one tensor.

This is possible because every rank passes a list in one call, so no tensor waits for a missing one.
Rules:

- Tensors of the same dtype that are smaller than ``pack_bytes`` share a buffer.
- They are copied in when the list is pushed, and copied out when its result is awaited.
- Each tensor is also registered under its own name, so that an error can name both sides if the
  lists differ between ranks (I1).
- The grouping of a list is computed once. Later calls only check that the list has not changed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch

from gradsum.errors import UsageError
from gradsum.proto.dtypes import numbers_of
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.entry import Entry, Sum
from gradsum.worker.compat.tensors import foreach_copy_, get_version
from gradsum.worker.interfaces import Session
from gradsum.worker.tensors.flat_buffer import (
    FlatBuffer,
    FlatBufferPool,
    FlatLayout,
    HostFlatBuffer,
)
from gradsum.worker.tensors.wire_bytes import SUMMABLE

if TYPE_CHECKING:
    from gradsum.worker.calls.client import Client


class FusedRound:
    """The pending sum of several small tensors in one buffer."""

    __slots__ = ("_buffer", "_fused", "_inplace", "_sum", "_tensors", "_versions", "handle")

    def __init__(
        self,
        fused: FusedTensor,
        buffer: FlatBuffer,
        tensors: list[torch.Tensor],
        started: Sum,
        inplace: bool,
    ) -> None:
        self._fused = fused
        self._buffer = buffer
        self._tensors = tensors
        self._sum = started
        self._inplace = inplace
        self._versions = _versions(tensors) if inplace else []
        self.handle = started.handle

    @property
    def entry(self) -> Entry:
        """The name under which the buffer is summed."""
        return self._fused.entry

    def finish(self) -> dict[int, torch.Tensor]:
        """Return the results, keyed by list position. Call it after the handle is done."""
        self._sum.finish()
        buffer = self._buffer
        if self._inplace:
            if self._versions != _versions(self._tensors):
                raise UsageError(
                    f"a tensor of {self.handle.name!r} was modified while it was being summed",
                    tensor=self.handle.name,
                    hint="call synchronize() before you change it",
                )
            with torch.inference_mode():  # in this mode every tensor can be written
                foreach_copy_(self._tensors, buffer.views)
            results = self._tensors
        else:
            results = [view.clone() for view in buffer.views]
        self._fused.release(buffer)
        return dict(zip(self._fused.positions, results, strict=True))


def _versions(tensors: Sequence[torch.Tensor]) -> list[int]:
    return [-1 if tensor.is_inference() else get_version(tensor) for tensor in tensors]


def _device(tensors: Sequence[torch.Tensor]) -> torch.device:
    """Return the device on which to fuse tensors: their own, or the host if they have several."""
    devices = {tensor.device for tensor in tensors}
    return devices.pop() if len(devices) == 1 else torch.device("cpu")


class FusedTensor:
    """The small tensors at ``positions`` of a list, summed as one tensor."""

    def __init__(self, entry: Entry, positions: list[int], shapes: list[torch.Size]) -> None:
        self.positions = positions
        self.entry = entry
        self._layout = FlatLayout(shapes)
        self._dtype: torch.dtype = getattr(torch, entry.spec.dtype)
        self._pool = FlatBufferPool(self._layout, self._dtype)

    def begin(
        self,
        session: Session,
        tensors: list[torch.Tensor],
        average: bool,
        priority: int,
        inplace: bool,
    ) -> FusedRound:
        """Copy the tensors into a buffer and push it."""
        buffer = self._acquire_buffer(session, _device(tensors))
        entry, flat = self.entry, buffer.flat
        with torch.no_grad():
            foreach_copy_(buffer.views, tensors)
        started = entry.sum(session, flat, flat, average=average, priority=priority)
        return FusedRound(self, buffer, tensors, started, inplace)

    def _acquire_buffer(self, session: Session, device: torch.device) -> FlatBuffer:
        """Return a pooled host buffer, or a device buffer from torch's stream-aware allocator."""
        if device.type == "cpu":
            return self._pool.acquire(session)
        with torch.inference_mode(False), torch.no_grad():
            flat = torch.empty(self._layout.numel, dtype=self._dtype, device=device)
            return FlatBuffer(self._layout, flat)

    def release(self, buffer: FlatBuffer) -> None:
        """Return a host buffer to the pool. Device buffers are left to torch's allocator."""
        if isinstance(buffer, HostFlatBuffer):
            self._pool.release(buffer)


class Fusion:
    """The cached grouping of a tensor list into ``fused`` buffers and tensors summed ``alone``."""

    def __init__(
        self, client: Client, specs: list[TensorSpec], tensors: Sequence[torch.Tensor], name: str
    ) -> None:
        self._signature = _signature(tensors)
        limit = client.session.pack_bytes
        groups: dict[tuple[str, str, Policy], list[int]] = {}
        for position, (spec, tensor) in enumerate(zip(specs, tensors, strict=True)):
            small = 0 < spec.nbytes < limit
            if small and tensor.dtype in SUMMABLE and not tensor.is_complex():
                groups.setdefault((spec.dtype, spec.wire, spec.policy), []).append(position)
        kept = {kind: positions for kind, positions in groups.items() if len(positions) > 1}
        buffers = [
            TensorSpec(
                f"{name}[{kind[0] if numbers_of(kind[1]) == 1 else kind[1]}]",
                kind[0],
                kind[1],
                (sum(tensors[position].numel() for position in positions),),
                kind[2],
                1,
            )
            for kind, positions in kept.items()
        ]
        entries = client.enter([*specs, *buffers])
        self.fused = [
            FusedTensor(entry, positions, [tensors[position].shape for position in positions])
            for entry, positions in zip(entries[len(specs) :], kept.values(), strict=True)
        ]
        taken = {position for positions in kept.values() for position in positions}
        self.alone = [(p, entries[p]) for p in range(len(tensors)) if p not in taken]

    def fits(self, tensors: Sequence[torch.Tensor]) -> bool:
        """Return whether a list has the shapes, dtypes and devices of this cached grouping."""
        tensorial = all(isinstance(tensor, torch.Tensor) for tensor in tensors)
        return tensorial and _signature(tensors) == self._signature


def _signature(tensors: Sequence[torch.Tensor]) -> list[Any]:
    return [(t.shape, t.dtype, t.device, t.layout) for t in tensors]

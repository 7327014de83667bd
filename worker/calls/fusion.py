"""Tensor fusion: the small tensors of a list share one buffer, which is summed as one tensor.

This is possible because every rank passes a list as a whole: no tensor of it waits for another one
that never comes. Rules:

- Tensors of the same dtype that are smaller than ``pack_bytes`` share a buffer.
- They are copied in when the list is pushed, and copied out when its result is awaited.
- Each tensor is also registered under its own name, so that an error can name both sides if the
  lists differ between ranks (I1).
- The division of a list is computed once. Later calls only check that the list has not changed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from gradsum.errors import UsageError
from gradsum.proto.dtypes import numbers_of
from gradsum.scheduler.plan.policy import Policy
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.calls.entry import Entry, Sum
from gradsum.worker.interfaces import Session
from gradsum.worker.tensors.wire_bytes import SUMMABLE

if TYPE_CHECKING:
    from gradsum.worker.calls.client import Client


class Buffer(NamedTuple):
    """The memory of a fused tensor: as a whole (``flat``) and as views of its tensors."""

    flat: torch.Tensor
    pieces: list[torch.Tensor]
    shared: bool


class FusedRound:
    """One round of a fused tensor."""

    __slots__ = ("_buffer", "_fused", "_inplace", "_sum", "_tensors", "_versions", "handle")

    def __init__(
        self,
        fused: FusedTensor,
        buffer: Buffer,
        tensors: list[torch.Tensor],
        found: Sum,
        inplace: bool,
    ) -> None:
        self._fused = fused
        self._buffer = buffer
        self._tensors = tensors
        self._sum = found
        self._inplace = inplace
        self._versions = _versions(tensors) if inplace else []
        self.handle = found.handle

    def finish(self) -> dict[int, torch.Tensor]:
        """The results by their place in the list. Call it after the handle is done."""
        self._sum.finish()
        buffer = self._buffer
        if self._inplace:
            if self._versions != _versions(self._tensors):
                raise UsageError(
                    f"a tensor of {self.handle.name!r} was changed while its sum was on the way",
                    tensor=self.handle.name,
                    hint="call synchronize() before you change it",
                )
            with torch.inference_mode():  # in this mode every tensor can be written
                torch._foreach_copy_(self._tensors, buffer.pieces)
            results = self._tensors
        else:
            results = [piece.clone() for piece in buffer.pieces]
        self._fused.release(buffer)
        return dict(zip(self._fused.places, results, strict=True))


def _versions(tensors: Sequence[torch.Tensor]) -> list[int]:
    return [-1 if tensor.is_inference() else tensor._version for tensor in tensors]


def _device(tensors: Sequence[torch.Tensor]) -> torch.device:
    """The device on which to fuse the tensors: their own, or the host if they have several."""
    devices = {tensor.device for tensor in tensors}
    return devices.pop() if len(devices) == 1 else torch.device("cpu")


class FusedTensor:
    """The tensors at ``places`` of a list, summed as one tensor."""

    __slots__ = ("_entry", "_free", "_shapes", "places")

    def __init__(self, entry: Entry, places: list[int], shapes: list[torch.Size]) -> None:
        self.places = places
        self._entry = entry
        self._shapes = shapes
        self._free: list[Buffer] = []

    def begin(
        self,
        session: Session,
        tensors: list[torch.Tensor],
        average: bool,
        priority: int,
        inplace: bool,
    ) -> FusedRound:
        """Copy the tensors into a buffer and push it."""
        device = _device(tensors)
        buffer = self._take(session) if device.type == "cpu" else self._on(device)
        entry, flat = self._entry, buffer.flat
        with torch.no_grad():
            torch._foreach_copy_(buffer.pieces, tensors)
        found = entry.sum(session, flat, flat, average=average, priority=priority)
        return FusedRound(self, buffer, tensors, found, inplace)

    def _take(self, session: Session) -> Buffer:
        """A free buffer, or a new one. Buffers from before servers on this host could read this
        process's memory are dropped."""
        while self._free:
            buffer = self._free.pop()
            if buffer.shared == session.sharing:
                return buffer
        dtype, shared = self._dtype, session.sharing
        memory = session.buffer(self._entry.spec.shape[0] * dtype.itemsize)
        with torch.inference_mode(False), torch.no_grad():  # the next call may be outside
            return self._cut(torch.frombuffer(memory, dtype=dtype), shared)

    def _on(self, device: torch.device) -> Buffer:
        """A buffer on another device. Torch keeps its memory, and knows which streams use it."""
        with torch.inference_mode(False), torch.no_grad():
            return self._cut(torch.empty(self._entry.spec.shape, dtype=self._dtype, device=device))

    @property
    def _dtype(self) -> torch.dtype:
        dtype: torch.dtype = getattr(torch, self._entry.spec.dtype)
        return dtype

    def _cut(self, flat: torch.Tensor, shared: bool = False) -> Buffer:
        parts = flat.split([shape.numel() for shape in self._shapes])
        pieces = [part.view(shape) for part, shape in zip(parts, self._shapes, strict=True)]
        return Buffer(flat, pieces, shared)

    def release(self, buffer: Buffer) -> None:
        """The buffer can be used for another round."""
        if buffer.flat.device.type == "cpu":
            self._free.append(buffer)


class Fusion:
    """The division of one list, made at its first call: ``fused`` tensors, and those that are
    summed ``alone``."""

    __slots__ = ("_signature", "alone", "fused")

    def __init__(
        self, client: Client, specs: list[TensorSpec], tensors: Sequence[torch.Tensor], name: str
    ) -> None:
        self._signature = _signature(tensors)
        limit = client.session.pack_bytes
        groups: dict[tuple[str, str, Policy], list[int]] = {}
        for place, (spec, tensor) in enumerate(zip(specs, tensors, strict=True)):
            small = 0 < spec.nbytes < limit
            if small and tensor.dtype in SUMMABLE and not tensor.is_complex():
                groups.setdefault((spec.dtype, spec.wire, spec.policy), []).append(place)
        kept = {kind: places for kind, places in groups.items() if len(places) > 1}
        buffers = [
            TensorSpec(
                f"{name}[{kind[0] if numbers_of(kind[1]) == 1 else kind[1]}]",
                kind[0],
                kind[1],
                (sum(tensors[place].numel() for place in places),),
                kind[2],
                1,
            )
            for kind, places in kept.items()
        ]
        entries = client.enter([*specs, *buffers])
        self.fused = [
            FusedTensor(entry, places, [tensors[place].shape for place in places])
            for entry, places in zip(entries[len(specs) :], kept.values(), strict=True)
        ]
        taken = {place for places in kept.values() for place in places}
        self.alone = [(p, entries[p]) for p in range(len(tensors)) if p not in taken]

    def fits(self, tensors: Sequence[torch.Tensor]) -> bool:
        """Whether a list has the shapes, dtypes and devices that this division was made for."""
        tensorial = all(isinstance(tensor, torch.Tensor) for tensor in tensors)
        return tensorial and _signature(tensors) == self._signature


def _signature(tensors: Sequence[torch.Tensor]) -> list[Any]:
    return [(t.shape, t.dtype, t.device, t.layout) for t in tensors]

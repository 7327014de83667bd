"""Flat buffers: several tensors stored in one allocation, with an offset and a view for each.

Tensor fusion, packed gradients, broadcast batches and hierarchical buckets all use them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import accumulate

import torch

from gradsum.worker.compat.tensors import foreach_copy_, foreach_zero_, unflatten_like
from gradsum.worker.interfaces import Session
from gradsum.worker.protocol.transfers import Ready, Sink
from gradsum.worker.tensors.host_buffers import align_size
from gradsum.worker.tensors.lanes import Lanes


class FlatLayout:
    """The offsets of tensors in a flat buffer, counted in elements of the buffer.

    Args:
        shapes: The shape of each tensor.
        dtypes: The dtype of each tensor. If given, the buffer is uint8 and every offset is aligned.
            Otherwise the tensors have the buffer's dtype and are stored without gaps.
    """

    def __init__(
        self, shapes: Sequence[torch.Size], dtypes: Sequence[torch.dtype] | None = None
    ) -> None:
        self.shapes = shapes
        self._dtypes = dtypes
        sizes = [shape.numel() for shape in shapes]
        if dtypes is not None:
            sizes = [size * dtype.itemsize for size, dtype in zip(sizes, dtypes, strict=True)]
        self._sizes = sizes
        bounds = list(accumulate(sizes if dtypes is None else map(align_size, sizes), initial=0))
        self.offsets, self.numel = bounds[:-1], bounds[-1]

    def view(self, flat: torch.Tensor, index: int) -> torch.Tensor:
        """Return the view of ``flat`` that holds tensor ``index``."""
        offset = self.offsets[index]
        view = flat[offset : offset + self._sizes[index]]
        if self._dtypes is not None:
            view = view.view(self._dtypes[index])
        return view.view(self.shapes[index])

    def split(self, flat: torch.Tensor) -> list[torch.Tensor]:
        """Return a view of ``flat`` for each tensor."""
        if self._dtypes is None and all(self._sizes):  # torch drops the shape of empty tensors
            return list(unflatten_like(flat, self._templates))
        return [self.view(flat, index) for index in range(len(self.shapes))]

    @cached_property
    def _templates(self) -> list[torch.Tensor]:
        return [torch.empty(shape, device="meta") for shape in self.shapes]


class FlatBuffer:
    """A one-dimensional tensor, and a view of it for each tensor of a layout."""

    def __init__(self, layout: FlatLayout, flat: torch.Tensor) -> None:
        self.flat = flat
        self.views = layout.split(flat)

    def pack(self, tensors: Mapping[int, torch.Tensor]) -> None:
        """Copy tensors, keyed by index, into the buffer, and zero the views of missing ones."""
        views = self.views
        if len(tensors) < len(views):
            foreach_zero_([view for i, view in enumerate(views) if i not in tensors])
        if tensors:
            foreach_copy_([views[index] for index in tensors], list(tensors.values()))

    def unpack(self, targets: Mapping[int, torch.Tensor]) -> None:
        """Copy from the buffer to target tensors, which are keyed by index."""
        if targets:
            foreach_copy_(list(targets.values()), [self.views[index] for index in targets])


class HostFlatBuffer(FlatBuffer):
    """A flat buffer in host memory that the session can send without a copy."""

    def __init__(self, layout: FlatLayout, dtype: torch.dtype, session: Session) -> None:
        self.shared = session.sharing  # whether servers on this host can map the memory
        self.source = session.buffer(layout.numel * dtype.itemsize)
        self.sink: Sink | None = None  # the owner may cache a sink that writes to this buffer
        with torch.inference_mode(False), torch.no_grad():  # it is reused outside inference mode
            super().__init__(layout, torch.frombuffer(self.source, dtype=dtype))


class FlatBufferPool:
    """Reusable host buffers of one layout and dtype."""

    def __init__(self, layout: FlatLayout, dtype: torch.dtype) -> None:
        self._layout = layout
        self._dtype = dtype
        self._free: list[HostFlatBuffer] = []

    def acquire(self, session: Session) -> HostFlatBuffer:
        """Return a free or new buffer. Drop any that predate a switch to or from shared memory."""
        while self._free:
            buffer = self._free.pop()
            if buffer.shared == session.sharing:
                return buffer
        return HostFlatBuffer(self._layout, self._dtype, session)

    def release(self, buffer: HostFlatBuffer) -> None:
        """Return a buffer to the pool. The caller must not access it again."""
        self._free.append(buffer)


def pack_to_host(
    lanes: Lanes,
    layout: FlatLayout,
    host: torch.Tensor,
    tensors: Mapping[int, torch.Tensor],
    after: Sequence[Ready],
) -> Ready:
    """Pack tensors on their device and start one copy to ``host``, after the given events.

    Returns:
        The event that marks the end of the copy.
    """
    uses = list(tensors.values())

    def work() -> None:
        buffer = FlatBuffer(layout, uses[0].new_empty(layout.numel, dtype=host.dtype))
        buffer.pack(tensors)
        lanes.copy(host, buffer.flat)

    return lanes.run_outbound(work, uses, after)


def unpack_from_host(
    lanes: Lanes,
    layout: FlatLayout,
    host: torch.Tensor,
    targets: Mapping[int, torch.Tensor],
    after: Sequence[Ready],
) -> Ready:
    """Start one copy of ``host`` to the device, after the given events, and unpack it there.

    Returns:
        The event after which the targets hold their values.
    """
    uses = list(targets.values())

    def work() -> None:
        if len(uses) == 1:
            lanes.copy(uses[0], layout.view(host, next(iter(targets))))
            return
        buffer = FlatBuffer(layout, uses[0].new_empty(layout.numel, dtype=host.dtype))
        lanes.copy(buffer.flat, host)
        buffer.unpack(targets)

    return lanes.run_inbound(work, uses, after)

"""Splits the tensors of a broadcast into batches, and copies each through one pinned buffer.

Buffers are not zeroed: a tensor is copied to the device only after all its bytes have arrived. CPU
tensors take no room in a buffer. All copies are started by the calling thread.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import torch

from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors import lanes as devices
from gradsum.worker.tensors.flat_buffer import (
    FlatLayout,
)
from gradsum.worker.tensors.host_buffers import (
    Pinned,
    align_size,
    block_size,
    shared_staging,
)
from gradsum.worker.tensors.lanes import Lanes
from gradsum.worker.tensors.sinks import BitSink
from gradsum.worker.tensors.wire_bytes import host_copy, wire_bytes

BATCH_BYTES: Final = 64 << 20
"""The size of a buffer, unless one tensor is larger or all together are smaller."""


def split_batches(tensors: Sequence[torch.Tensor]) -> list[Batch]:
    """Group consecutive tensors into batches that all use pinned buffers of the same size."""
    sizes = [align_size(t.nbytes) for t in tensors if devices.lanes_of(t.device) is not None]
    capacity = block_size(max([min(sum(sizes), BATCH_BYTES), *sizes]))
    batches = [Batch(capacity)]
    for tensor in tensors:
        while not batches[-1].add_tensor(tensor):
            batches.append(Batch(capacity))
    return batches


class Batch:
    """Consecutive tensors of a broadcast that are copied through one pinned buffer.

    They are on one device, apart from any CPU tensors that are listed between them.
    """

    def __init__(self, capacity: int) -> None:
        self.tensors: list[torch.Tensor] = []
        self._capacity = capacity
        self._used = 0
        self._lanes: Lanes | None = None
        self._staging = shared_staging()
        self._pinned: Pinned | None = None
        self._indices: list[int] = []  # of the tensors that are on the device
        self._views: dict[int, torch.Tensor] = {}
        self._sinks: list[BitSink] = []

    def add_tensor(self, tensor: torch.Tensor) -> bool:
        """Append a tensor. Return False if it does not fit or is on another device."""
        lanes = devices.lanes_of(tensor.device)
        if lanes is not None:
            if self._lanes not in (None, lanes) or self._used + tensor.nbytes > self._capacity:
                return False
            self._lanes = lanes
            self._indices.append(len(self.tensors))
            self._used += align_size(tensor.nbytes)
        self.tensors.append(tensor)
        return True

    def _acquire_buffer(self) -> None:
        if self._lanes is not None:
            self._pinned = self._staging.acquire(self._lanes, self._capacity)
            staged = [self.tensors[index] for index in self._indices]
            layout = FlatLayout([t.shape for t in staged], [t.dtype for t in staged])
            self._views = dict(zip(self._indices, layout.split(self._pinned.host), strict=True))

    def read_tensors(self) -> list[tuple[memoryview, Ready | None]]:
        """Return the bytes of each tensor and the event after which they are valid (root only)."""
        self._acquire_buffer()
        views = self._views
        ready = None if self._lanes is None else self._copy_to_host(self._lanes)
        return [
            (wire_bytes(views[i]), ready) if i in views else (wire_bytes(host_copy(tensor)), None)
            for i, tensor in enumerate(self.tensors)
        ]

    def _copy_to_host(self, lanes: Lanes) -> Ready:
        sources = [self.tensors[i].data for i in self._views]

        def work() -> None:
            for view, source in zip(self._views.values(), sources, strict=True):
                lanes.copy(view, source.resolve_conj().resolve_neg())

        return lanes.run_outbound(work, sources, [lanes.record_event()])

    def create_sinks(self) -> list[BitSink]:
        """Return a writer for each tensor that stores the bytes received from the root rank."""
        self._acquire_buffer()
        self._sinks = [BitSink(self._views.get(i, tensor)) for i, tensor in enumerate(self.tensors)]
        return self._sinks

    def write_tensors(self, present: Sequence[bool]) -> None:
        """Copy the received bytes to the tensors whose flag in ``present`` is set."""
        for sink in self._sinks:
            sink.finish()
        if self._pinned is None:
            return
        lanes = self._pinned.lanes
        copies = [(self.tensors[i].data, view) for i, view in self._views.items() if present[i]]

        def work() -> None:
            for target, view in copies:
                lanes.copy(target, view)

        targets = [target for target, _ in copies]
        end = self._pinned.last_read = lanes.run_inbound(work, targets, [lanes.record_event()])
        for target in targets:
            lanes.wait_event(end, target)

    def release_buffer(self, *, wait: bool) -> None:
        """Return the buffer to the pool. If ``wait``, first block until the device has read it."""
        pinned, self._pinned = self._pinned, None
        if pinned is not None:
            if wait and pinned.last_read is not None:
                pinned.last_read.wait()
            self._staging.release(pinned)

"""Transfers of small tensors that are packed into one flat buffer.

A host-device copy of a few bytes takes as long as one of 100 KiB, so tensors are packed on the
device and copied once in each direction.

- ``DeviceTransfer`` serves tensors that are submitted as one operation, and ``HostTransfer`` does
  the same for CPU tensors.
- ``stage_batch`` serves tensors that the service sums separately. A sum that is needed before the
  others have arrived is copied on its own.

Sums are written through ``.data``, so version counters do not change (V4).
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence
from functools import cached_property, partial
from typing import NamedTuple

import torch

from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.interfaces import Session
from gradsum.worker.protocol.transfers import Ready, Sink
from gradsum.worker.tensors.flat_buffer import (
    FlatBuffer,
    FlatBufferPool,
    FlatLayout,
    HostFlatBuffer,
    pack_to_host,
    unpack_from_host,
)
from gradsum.worker.tensors.host_buffers import Pinned, Staging, align_size
from gradsum.worker.tensors.lanes import Lanes
from gradsum.worker.tensors.sinks import ARRAY_DTYPES, ArraySink, TensorSink
from gradsum.worker.tensors.staging import PushSource, Target, attach_push, wire_type
from gradsum.worker.tensors.wire_bytes import WIRE, wire_bytes


def _detach_all(tensors: dict[int, torch.Tensor]) -> dict[int, torch.Tensor]:
    return {index: tensor.data for index, tensor in tensors.items()}


class _Format(NamedTuple):
    """The layout and element type of a flat buffer."""

    layout: FlatLayout
    dtype: torch.dtype

    @property
    def nbytes(self) -> int:
        return self.layout.numel * self.dtype.itemsize


class _PackedCopy:
    """One copy of packed device tensors to pinned memory, and the copy of their sums back.

    Args:
        tensors: Those that this rank pushes, by index. Their copy starts at once.
        sent: The format in which they are pushed.
        summed: The format of the sums, which overwrite the pushed bytes if the two are equal.
        computed: Events after the kernels that produce the tensors, on any number of streams.
    """

    def __init__(
        self,
        lanes: Lanes,
        staging: Staging,
        tensors: dict[int, torch.Tensor],
        sent: _Format,
        summed: _Format,
        computed: Sequence[Ready],
    ) -> None:
        self._lanes = lanes
        self._staging = staging
        self._tensors = _detach_all(tensors)
        self._summed = summed
        self._computed = computed
        self._start = 0 if sent == summed else align_size(sent.nbytes)  # of the sums
        self._stop = self._start + summed.nbytes
        self.source: memoryview | None = None
        self.ready: Ready | None = None
        if tensors:
            host = self._pinned.host[: sent.nbytes].view(sent.dtype)
            last_read = self._pinned.last_read
            after = computed if last_read is None else [*computed, last_read]
            self.ready = pack_to_host(lanes, sent.layout, host, self._tensors, after)
            self.source = wire_bytes(host)

    @cached_property
    def _pinned(self) -> Pinned:
        acquire = self._staging.acquire if self._tensors else self._staging.acquire_zeroed
        return acquire(self._lanes, self._stop)

    @property
    def dense(self) -> torch.Tensor:
        """The pinned memory in which the sums arrive."""
        return self._pinned.host[self._start : self._stop].view(self._summed.dtype)

    def _copy_to_device(self, targets: dict[int, torch.Tensor], after: Sequence[Ready]) -> Ready:
        end = unpack_from_host(self._lanes, self._summed.layout, self.dense, targets, after)
        self._pinned.last_read = end
        return end


class TensorPush(NamedTuple):
    """One tensor to push, and where its sum or mean goes."""

    tensor: torch.Tensor
    spec: TensorSpec
    target: Target


def stage_batch(
    lanes: Lanes,
    parts: Sequence[TensorPush],
    average: bool,
    staging: Staging,
    computed: Sequence[Ready],
) -> list[tuple[TensorSink, PushSource]]:
    """Start one copy of several device tensors to the host; return a sink and source for each."""
    batch = _BatchTransfer(lanes, parts, staging, computed)
    return [
        attach_push(
            TensorSink(_BatchDestination(batch, index), part.spec.wire, average),
            PushSource(wire_bytes(batch.pushed[index]), batch.ready),
        )
        for index, part in enumerate(parts)
    ]


class _BatchTransfer(_PackedCopy):
    """The copies of tensors of any dtypes, whose sums arrive separately."""

    def __init__(
        self, lanes: Lanes, parts: Sequence[TensorPush], staging: Staging, computed: Sequence[Ready]
    ) -> None:
        tensors = [part.tensor for part in parts]
        shapes, dtypes = [t.shape for t in tensors], [t.dtype for t in tensors]
        wires = [wire_type(part.tensor, part.spec) or part.tensor.dtype for part in parts]
        summed = _Format(FlatLayout(shapes, dtypes), torch.uint8)
        sent = summed if wires == dtypes else _Format(FlatLayout(shapes, wires), torch.uint8)
        super().__init__(lanes, staging, dict(enumerate(tensors)), sent, summed, computed)
        self.pushed = sent.layout.split(self._pinned.host)
        self.sums = summed.layout.split(self.dense)
        self._targets = [part.target for part in parts]
        self._waiting = set(self._tensors)
        self._ends: dict[int, Ready] = {}
        self._lock = threading.Lock()  # the completion thread and one that waits for a tensor

    def mark_arrived(self, index: int) -> None:
        """Record that a tensor's sum has arrived. After the last one, copy all to the device."""
        with self._lock:
            self._waiting.discard(index)
            if not self._waiting:
                self._copy_sums(self._tensors)
                self._staging.release(self._pinned)

    def _copy_sums(self, indices: Iterable[int]) -> None:
        """Start to copy the sums of some tensors to the device, unless that has been done."""
        targets = {index: self._target(index).data for index in indices if index not in self._ends}
        if targets:
            self._ends.update(dict.fromkeys(targets, self._copy_to_device(targets, self._computed)))

    def _target(self, index: int) -> torch.Tensor:
        target = self._targets[index]
        if not isinstance(target, torch.Tensor):
            with self._lanes.inbound_stream():
                target = self._targets[index] = target()
        return target

    def finish(self, index: int) -> torch.Tensor:
        """Return the tensor that holds a sum, and make the current stream wait for its copy."""
        with self._lock:
            self._copy_sums([index])
        target = self._target(index)
        self._lanes.wait_event(self._ends[index], target)
        return target


class _BatchDestination:
    """The region of a batch's pinned buffer that receives the sum of one small tensor."""

    __slots__ = ("_batch", "_index", "dense")

    is_allocated = True
    needs_completion = True

    def __init__(self, batch: _BatchTransfer, index: int) -> None:
        self._batch = batch
        self._index = index
        self.dense = batch.sums[index]

    def mark_complete(self) -> None:
        self._batch.mark_arrived(self._index)

    def finish(self) -> torch.Tensor:
        return self._batch.finish(self._index)


class PackedTensors:
    """The layout and reusable memory of tensors that are submitted as one operation.

    Args:
        like: Tensors with the required shapes, all of one dtype and device.
        wire: The element type that is sent.
        average: Whether to divide the sums by the number of ranks.
    """

    def __init__(self, like: Sequence[torch.Tensor], wire: str, average: bool) -> None:
        self.dtype, self.device = like[0].dtype, like[0].device
        self.shapes = [tensor.shape for tensor in like]
        self.layout = FlatLayout(self.shapes)
        self.wire = wire
        self.average = average
        self.staging = Staging()
        self.pool = FlatBufferPool(self.layout, WIRE[wire])

    def acquire_buffer(self, session: Session) -> HostFlatBuffer:
        """Return a host buffer into which the tensors can be packed.

        Unless elements are cast for sending, the sums are written back to it in place.
        """
        memory = self.pool.acquire(session)
        if memory.sink is None and memory.flat.dtype == self.dtype:
            if self.dtype in ARRAY_DTYPES:
                memory.sink = ArraySink(memory.flat.numpy(), self.average)
            else:
                with torch.inference_mode(False):  # the sink is reused outside inference mode
                    memory.sink = TensorSink(memory.flat, self.wire, self.average)
        return memory


class HostTransfer:
    """Packs CPU tensors into a buffer for one round, and unpacks their sums afterward.

    ``tensors`` holds those that this rank pushes, keyed by their index in the buffer.
    """

    ready = None
    sink: Sink

    def __init__(
        self, buffer: PackedTensors, tensors: dict[int, torch.Tensor], session: Session
    ) -> None:
        self._buffer = buffer
        self._memory = memory = buffer.acquire_buffer(session) if tensors else None
        self.source = None if memory is None else memory.source
        if memory is not None:
            memory.pack(_detach_all(tensors))
        self._sums: TensorSink | FlatBuffer
        if memory is not None and memory.sink is not None:
            self.sink, self._sums = memory.sink, memory
        else:
            create = partial(torch.zeros, buffer.layout.numel, dtype=buffer.dtype, device="cpu")
            target = create() if tensors else create
            self.sink = self._sums = TensorSink(target, buffer.wire, buffer.average)

    def unpack(self, targets: dict[int, torch.Tensor]) -> None:
        """Copy the received sums to ``targets``. Call it only once."""
        sums = self._sums
        if not isinstance(sums, FlatBuffer):
            sums = FlatBuffer(self._buffer.layout, sums.finish())
        sums.unpack(_detach_all(targets))
        if self._memory is not None:
            self._buffer.pool.release(self._memory)

    def await_copy(self, tensor: torch.Tensor) -> None:
        """Do nothing: copies on the host are synchronous."""


class DeviceTransfer(_PackedCopy):
    """The copies of tensors that are one operation. It is the Destination of its own sink."""

    needs_completion = True

    def __init__(
        self,
        buffer: PackedTensors,
        tensors: dict[int, torch.Tensor],
        lanes: Lanes,
        computed: Sequence[Ready],
    ) -> None:
        layout = buffer.layout
        sent, summed = _Format(layout, WIRE[buffer.wire]), _Format(layout, buffer.dtype)
        super().__init__(lanes, buffer.staging, tensors, sent, summed, computed)
        self._buffer = buffer
        self._copied: Ready | None = None
        self._uploaded: torch.Tensor | None = None
        self.is_allocated = bool(tensors)

    @property
    def sink(self) -> Sink:
        """A new writer that stores the arriving sums in this transfer's pinned memory.

        It is not cached, because that reference cycle would keep the gradients alive.
        """
        return TensorSink(self, self._buffer.wire, self._buffer.average)

    def finish(self) -> torch.Tensor:
        """Return the sums on the host."""
        return self.dense

    def mark_complete(self) -> None:
        """Start to copy the sums to the device. The pushed tensors keep their values."""
        if self._tensors:
            self._pinned.last_read = self._lanes.run_inbound(self._upload, (), self._computed)

    def _upload(self) -> None:
        dense = self.dense
        self._uploaded = torch.empty(dense.shape, dtype=dense.dtype, device=self._buffer.device)
        self._lanes.copy(self._uploaded, dense)

    def unpack(self, targets: dict[int, torch.Tensor]) -> None:
        """Start copying the received sums to ``targets``, and release the buffer. Call it once."""
        lanes = self._lanes
        uploaded = self._uploaded
        self._uploaded = None
        if uploaded is not None and self._pinned.last_read is not None:
            lanes.wait_event(self._pinned.last_read, uploaded)
            with torch.inference_mode():  # in this mode every tensor can be written
                FlatBuffer(self._buffer.layout, uploaded).unpack(_detach_all(targets))
            self._copied = lanes.record_event()
        elif targets:
            self._copied = self._copy_to_device(_detach_all(targets), [lanes.record_event()])
        self._staging.release(self._pinned)

    def await_copy(self, tensor: torch.Tensor) -> None:
        """Make the calling thread's stream wait until the tensor has its sum."""
        if self._copied is not None:
            self._lanes.wait_event(self._copied, tensor)

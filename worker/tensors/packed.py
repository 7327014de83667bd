"""Transfers of small tensors that are packed into one flat buffer.

A host-device copy of a few bytes takes as long as one of 100 KiB, so tensors are packed on the
device and copied once in each direction.

- With ``stage_packed``, the service still sums them as separate tensors. A sum that is needed
  before the others have arrived is copied on its own.
- With ``HostTransfer`` and ``DeviceTransfer``, they are submitted as one operation.

Sums are written through ``.data``, so version counters do not change (V4).
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from functools import cached_property, partial
from typing import NamedTuple

import torch

from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.interfaces import Session
from gradsum.worker.protocol.rounds import Ready, Sink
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


class TensorPush(NamedTuple):
    """One tensor to push, and where its sum or mean goes."""

    tensor: torch.Tensor
    spec: TensorSpec
    target: Target


def stage_packed(
    lanes: Lanes,
    parts: Sequence[TensorPush],
    average: bool,
    staging: Staging,
    computed: Sequence[Ready],
) -> list[tuple[TensorSink, PushSource]]:
    """Start one copy of several device tensors to the host; return a sink and source for each.

    ``computed`` holds events recorded after the kernels that produce the tensors, which may run on
    several streams.
    """
    round_ = _PackedCopy(lanes, parts, staging, computed)
    ready = round_.copy_to_host()
    return [
        attach_push(
            TensorSink(_PackedDestination(round_, index), part.spec.wire, average),
            PushSource(wire_bytes(round_.pushed[index]), ready),
        )
        for index, part in enumerate(parts)
    ]


class _PackedCopy:
    """One copy of packed tensors to pinned memory, and the copy of their sums back."""

    def __init__(
        self, lanes: Lanes, parts: Sequence[TensorPush], staging: Staging, computed: Sequence[Ready]
    ) -> None:
        self._lanes = lanes
        self._staging = staging
        self._sources = [part.tensor.detach() for part in parts]
        self._targets = [part.target for part in parts]
        casts = [wire_type(part.tensor, part.spec) for part in parts]
        shapes = [source.shape for source in self._sources]
        dtypes = [source.dtype for source in self._sources]
        self._push_layout = self._sum_layout = FlatLayout(shapes, dtypes)
        start = 0  # offset of the sums, which overwrite the pushed bytes unless those are cast
        if any(casts):
            sent = [cast or dtype for cast, dtype in zip(casts, dtypes, strict=True)]
            self._push_layout = FlatLayout(shapes, sent)
            start = self._push_layout.numel
        stop = start + self._sum_layout.numel
        self._pinned = staging.acquire(lanes, stop)
        self._sum_memory = self._pinned.host[start:stop]
        self.pushed = self._push_layout.split(self._pinned.host)
        self.sums = self._sum_layout.split(self._sum_memory)
        self._computed = [*computed]
        self._waiting = set(range(len(parts)))
        self._ends: dict[int, Ready] = {}
        self._lock = threading.Lock()  # the completion thread and one that waits for a tensor

    def copy_to_host(self) -> Ready:
        """Pack the tensors on the device and start to copy them to the host."""
        layout, last_read = self._push_layout, self._pinned.last_read
        after = self._computed if last_read is None else [*self._computed, last_read]
        host = self._pinned.host[: layout.numel]
        return pack_to_host(self._lanes, layout, host, dict(enumerate(self._sources)), after)

    def mark_arrived(self, index: int) -> None:
        """Record that a tensor's sum has arrived. After the last one, copy all to the device."""
        with self._lock:
            self._waiting.discard(index)
            if self._waiting:
                return
            rest = [n for n in range(len(self._sources)) if n not in self._ends]
            if rest:
                self._copy_to_device(rest)
            self._staging.release(self._pinned)

    def _copy_to_device(self, indices: Sequence[int]) -> None:
        """Start to copy the sums of some tensors to the device."""
        targets = {index: self._target(index).data for index in indices}
        end = self._pinned.last_read = unpack_from_host(
            self._lanes, self._sum_layout, self._sum_memory, targets, self._computed
        )
        self._ends.update(dict.fromkeys(indices, end))

    def _target(self, index: int) -> torch.Tensor:
        target = self._targets[index]
        if not isinstance(target, torch.Tensor):
            with self._lanes.inbound_stream():
                target = self._targets[index] = target()
        return target

    def finish(self, index: int) -> torch.Tensor:
        """Return the tensor that holds a sum, and make the current stream wait for its copy."""
        with self._lock:
            if index not in self._ends:
                self._copy_to_device([index])
        target = self._target(index)
        self._lanes.wait_event(self._ends[index], target)
        return target


class _PackedDestination:
    """The region of a shared pinned buffer that receives the sum of one small tensor."""

    __slots__ = ("_index", "_round", "dense")

    is_allocated = True
    needs_completion = True

    def __init__(self, round_: _PackedCopy, index: int) -> None:
        self._round = round_
        self._index = index
        self.dense = round_.sums[index]

    def mark_complete(self) -> None:
        self._round.mark_arrived(self._index)

    def finish(self) -> torch.Tensor:
        return self._round.finish(self._index)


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
        self.nbytes = self.layout.numel * WIRE[wire].itemsize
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
        self._tensors = {index: tensor.data for index, tensor in tensors.items()}
        self._memory = memory = buffer.acquire_buffer(session) if tensors else None
        self.source = None if memory is None else memory.source
        if memory is not None:
            memory.pack(self._tensors)
        self._sums: TensorSink | FlatBuffer
        if memory is not None and memory.sink is not None:
            self.sink, self._sums = memory.sink, memory
        else:
            create = partial(torch.zeros, buffer.layout.numel, dtype=buffer.dtype, device="cpu")
            target = create() if tensors else create
            self.sink = self._sums = TensorSink(target, buffer.wire, buffer.average)

    def unpack(self, others: dict[int, torch.Tensor]) -> None:
        """Copy the received sums to the pushed tensors and to ``others``. Call it only once."""
        sums = self._sums
        if not isinstance(sums, FlatBuffer):
            sums = FlatBuffer(self._buffer.layout, sums.finish())
        sums.unpack(self._tensors | others)
        if self._memory is not None:
            self._buffer.pool.release(self._memory)

    def await_copy(self, tensor: torch.Tensor) -> None:
        """Do nothing: copies on the host are synchronous."""


class DeviceTransfer:
    """Copies packed device tensors to the host for one round, and their sums back.

    It is the Destination of its own sink. ``computed`` holds events recorded after the kernels that
    produce the tensors, which may run on several streams.
    """

    needs_completion = True

    def __init__(
        self,
        buffer: PackedTensors,
        tensors: dict[int, torch.Tensor],
        lanes: Lanes,
        computed: Sequence[Ready],
    ) -> None:
        self._buffer = buffer
        self._lanes = lanes
        self._tensors = {index: tensor.data for index, tensor in tensors.items()}
        self._computed = computed
        cast = WIRE[buffer.wire] != buffer.dtype
        self._start = align_size(buffer.nbytes) if cast else 0  # of the sums
        self._stop = self._start + buffer.layout.numel * buffer.dtype.itemsize
        self._copied: Ready | None = None
        self.is_allocated = bool(tensors)
        self.source: memoryview | None = None
        self.ready: Ready | None = None
        if tensors:
            self._copy_to_host()

    @property
    def sink(self) -> Sink:
        """A new writer that stores the arriving sums in this transfer's pinned memory.

        It is not cached, because that reference cycle would keep the gradients alive.
        """
        return TensorSink(self, self._buffer.wire, self._buffer.average)

    @cached_property
    def _pinned(self) -> Pinned:
        staging = self._buffer.staging
        return (staging.acquire if self._tensors else staging.acquire_zeroed)(
            self._lanes, self._stop
        )

    def _copy_to_host(self) -> None:
        buffer, last_read = self._buffer, self._pinned.last_read
        host = self._pinned.host[: buffer.nbytes].view(WIRE[buffer.wire])
        after = self._computed if last_read is None else [*self._computed, last_read]
        self.ready = pack_to_host(self._lanes, buffer.layout, host, self._tensors, after)
        self.source = wire_bytes(host)

    @property
    def dense(self) -> torch.Tensor:
        """The pinned memory in which the sums arrive."""
        return self._pinned.host[self._start : self._stop].view(self._buffer.dtype)

    def finish(self) -> torch.Tensor:
        """Return the sums on the host."""
        return self.dense

    def mark_complete(self) -> None:
        """Start to copy the sums to the pushed tensors."""
        if self._tensors:
            self._copy_to_device(self._tensors, self._computed)

    def _copy_to_device(self, targets: dict[int, torch.Tensor], after: Sequence[Ready]) -> None:
        self._copied = self._pinned.last_read = unpack_from_host(
            self._lanes, self._buffer.layout, self.dense, targets, after
        )

    def unpack(self, others: dict[int, torch.Tensor]) -> None:
        """Start copying the received sums to ``others``, and release the buffer. Call it once."""
        if others:
            targets = {index: tensor.data for index, tensor in others.items()}
            self._copy_to_device(targets, [self._lanes.record_event()])
        self._buffer.staging.release(self._pinned)

    def await_copy(self, tensor: torch.Tensor) -> None:
        """Make the calling thread's stream wait until the tensor has its sum."""
        if self._copied is not None:
            self._lanes.wait_event(self._copied, tensor)

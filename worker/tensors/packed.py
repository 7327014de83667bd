"""Packed tensors: small ones of a device cross the bus together.

They are packed on the device before one copy out, and unpacked there after one copy in, because a
copy of some bytes takes as long as one of 100 KiB. For the service they remain separate tensors. If
the sum of one is needed before the others have theirs, it is copied alone.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from functools import cached_property
from typing import Any, NamedTuple

import torch

from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.interfaces import Session
from gradsum.worker.protocol.rounds import Ready, Sink
from gradsum.worker.tensors.host_buffers import ALIGNED, Pinned, Staging, align_size, typed
from gradsum.worker.tensors.lanes import Lanes
from gradsum.worker.tensors.sinks import ARRAY_DTYPES, ArraySink, TensorSink
from gradsum.worker.tensors.staging import PushSource, Target, wire_type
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
    """What ``staging.exchange`` returns, for each of some tensors of one device. computed: marks
    behind the kernels that compute them, which may run on several streams."""
    round_ = _Round(lanes, parts, staging, computed)
    ready = round_.leave()
    return [
        (
            TensorSink(_Place(round_, number), part.spec.wire, average),
            PushSource(wire_bytes(round_.pushed[number]), ready),
        )
        for number, part in enumerate(parts)
    ]


class _Round:
    """One round of some tensors that share pinned memory."""

    def __init__(
        self, lanes: Lanes, parts: Sequence[TensorPush], staging: Staging, computed: Sequence[Ready]
    ) -> None:
        self._lanes = lanes
        self._staging = staging
        self._sources = [part.tensor.detach() for part in parts]
        self._targets = [part.target for part in parts]
        casts = [wire_type(part.tensor, part.spec) for part in parts]
        out = _offsets([part.spec.nbytes for part in parts])
        back = _offsets([each.numel() * each.element_size() for each in self._sources])
        self._out = out[-1]
        self._back = out[-1] if any(casts) else 0  # sums overwrite the pushed bytes
        self._pinned = staging.take(lanes, self._back + back[-1])
        self._end = self._back + back[-1]
        self._offsets = back[:-1]
        self._pieces = list(zip(out[:-1], self._sources, casts, strict=True))
        host = self._pinned.host
        self.pushed = [typed(host[at:], like, cast) for at, like, cast in self._pieces]
        self.sums = self._views(host[self._back :], range(len(parts)))
        self._computed = [*computed]
        self._waiting = set(range(len(parts)))
        self._ends: dict[int, Ready] = {}
        self._lock = threading.Lock()  # the I/O thread and one that waits for a single tensor

    def _views(self, memory: torch.Tensor, numbers: Sequence[int]) -> list[torch.Tensor]:
        return [typed(memory[self._offsets[n] :], self._sources[n]) for n in numbers]

    def leave(self) -> Ready:
        """Pack the tensors on the device and start to copy them to the host."""
        device, landed = self._sources[0].device, self._pinned.landed

        def work() -> None:
            flat = torch.empty(self._out, dtype=torch.uint8, device=device)
            views = [typed(flat[at:], like, cast) for at, like, cast in self._pieces]
            torch._foreach_copy_(views, self._sources)
            self._lanes.copy(self._pinned.host[: self._out], flat)

        after = self._computed if landed is None else [*self._computed, landed]
        return self._lanes.run_outbound(work, self._sources, after)

    def arrived(self, number: int) -> None:
        """The sum of a tensor is in. The last one starts the copy to the device."""
        with self._lock:
            self._waiting.discard(number)
            if self._waiting:
                return
            rest = [n for n in range(len(self._sources)) if n not in self._ends]
            if rest:
                self._land(rest)
            self._staging.give(self._pinned)

    def _land(self, numbers: Sequence[int]) -> None:
        """Start to copy the sums of some tensors to the device."""
        targets = [self._target(number).data for number in numbers]
        memory = self._pinned.host[self._back : self._end]
        views = self._views

        def work() -> None:
            if len(numbers) == 1:
                self._lanes.copy(targets[0], self.sums[numbers[0]])
                return
            flat = torch.empty(memory.shape, dtype=torch.uint8, device=targets[0].device)
            self._lanes.copy(flat, memory)
            torch._foreach_copy_(targets, views(flat, numbers))

        end = self._pinned.landed = self._lanes.run_inbound(work, targets, self._computed)
        self._ends.update(dict.fromkeys(numbers, end))

    def _target(self, number: int) -> torch.Tensor:
        target = self._targets[number]
        if not isinstance(target, torch.Tensor):
            with self._lanes.inbound_stream():
                target = self._targets[number] = target()
        return target

    def settle(self, number: int) -> torch.Tensor:
        """A tensor with its sum, ready to use by the calling thread."""
        with self._lock:
            if number not in self._ends:
                self._land([number])
        target = self._target(number)
        self._lanes.wait_event(self._ends[number], target)
        return target


class _Place:
    """The place of one tensor of a round."""

    __slots__ = ("_number", "_round", "dense")

    def __init__(self, round_: _Round, number: int) -> None:
        self._round = round_
        self._number = number
        self.dense = round_.sums[number]

    def whole(self) -> None:
        self._round.arrived(self._number)

    def settle(self) -> torch.Tensor:
        return self._round.settle(self._number)


def _offsets(sizes: Sequence[int]) -> list[int]:
    """Return the aligned offset of each piece, followed by the total size."""
    found = [0]
    for size in sizes:
        found.append(found[-1] + align_size(size))
    return found


class HostMemory(NamedTuple):
    """A buffer to push, as bytes, as a tensor and as views. sink: writes the sum to the same
    memory; None if elements are cast. shared: servers on this host can read it."""

    source: memoryview
    flat: torch.Tensor
    views: list[torch.Tensor]
    sink: Sink | None
    shared: bool


class FlatBuffer:
    """The layout of a buffer, and the memory that it keeps between rounds.

    like: tensors with the shapes, dtype and device. wire: the element type that is sent.
    """

    def __init__(self, like: Sequence[torch.Tensor], wire: str, average: bool) -> None:
        self.dtype, self.device = like[0].dtype, like[0].device
        self.shapes = [tensor.shape for tensor in like]
        self.numel = sum(shape.numel() for shape in self.shapes)
        self.wire = wire
        self.nbytes = self.numel * WIRE[wire].itemsize
        self.average = average
        self.staging = Staging()
        self.free: HostMemory | None = None
        self._templates = [torch.empty(shape, device="meta") for shape in self.shapes]

    def split(self, flat: torch.Tensor) -> list[torch.Tensor]:
        """Return a view of ``flat`` for each tensor."""
        utils: Any = torch._utils
        return list(utils._unflatten_dense_tensors(flat, self._templates))

    def take_memory(self, session: Session) -> HostMemory:
        """Take the free host memory, or allocate some."""
        memory, self.free = self.free, None
        shared = session.sharing
        if memory is not None and memory.shared == shared:
            return memory
        source = session.buffer(self.nbytes)
        with torch.inference_mode(False):  # later rounds may run outside of it
            flat = torch.frombuffer(source, dtype=WIRE[self.wire])
            sink: Sink | None = None
            if flat.dtype == self.dtype and flat.dtype in ARRAY_DTYPES:
                sink = ArraySink(flat.numpy(), self.average)
            elif flat.dtype == self.dtype:
                sink = TensorSink(flat, self.wire, self.average)
            return HostMemory(source, flat, self.split(flat), sink, shared)


class HostTransfer:
    """One round of a buffer of CPU tensors. tensors: those that this rank pushes, by place."""

    ready = None
    sink: Sink

    def __init__(
        self, buffer: FlatBuffer, tensors: dict[int, torch.Tensor], session: Session
    ) -> None:
        self._buffer = buffer
        self._places = list(tensors)
        self._tensors = [tensor.data for tensor in tensors.values()]
        self._memory = memory = buffer.take_memory(session) if tensors else None
        self.source = None if memory is None else memory.source
        if memory is not None:
            if len(tensors) < len(memory.views):
                memory.flat.zero_()
            torch._foreach_copy_([memory.views[place] for place in tensors], self._tensors)
        self._sums: TensorSink | list[torch.Tensor]
        if memory is not None and memory.sink is not None:
            self.sink, self._sums = memory.sink, memory.views
        else:
            self.sink = self._sums = TensorSink(
                lambda: torch.zeros(buffer.numel, dtype=buffer.dtype, device="cpu"),
                buffer.wire,
                buffer.average,
            )

    def unpack(self, others: dict[int, torch.Tensor]) -> None:
        """Copy the sums to the pushed tensors and to ``others``. Call it once, after the round."""
        sums = self._sums
        if not isinstance(sums, list):
            sums = self._buffer.split(sums.finish())
        torch._foreach_copy_(
            [*self._tensors, *others.values()], [sums[place] for place in (*self._places, *others)]
        )
        if self._memory is not None:
            self._buffer.free = self._memory

    def await_copy(self, tensor: torch.Tensor) -> None:
        """Do nothing: copies on the host are synchronous."""


class DeviceTransfer:
    """One round of a buffer of tensors on another device; it is the place of its own sink.

    computed: marks behind the kernels that compute the tensors, which may run on several streams.
    """

    def __init__(
        self,
        buffer: FlatBuffer,
        tensors: dict[int, torch.Tensor],
        lanes: Lanes,
        computed: Sequence[Ready],
    ) -> None:
        self._buffer = buffer
        self._lanes = lanes
        self._places = list(tensors)
        self._tensors = [tensor.data for tensor in tensors.values()]
        self._computed = computed
        cast = WIRE[buffer.wire] != buffer.dtype
        self._start = -(-buffer.nbytes // ALIGNED) * ALIGNED if cast else 0  # of the sums
        self._stop = self._start + buffer.numel * buffer.dtype.itemsize
        self._landed: Ready | None = None
        self.source: memoryview | None = None
        self.ready: Ready | None = None
        if tensors:
            self._copy_to_host()

    @property
    def sink(self) -> Sink:
        """A new sink. Keeping it here would be a reference cycle that holds the gradients."""
        return TensorSink(self, self._buffer.wire, self._buffer.average)

    @cached_property
    def _pinned(self) -> Pinned:
        staging = self._buffer.staging
        return (staging.take if self._tensors else staging.take_clean)(self._lanes, self._stop)

    def _copy_to_host(self) -> None:
        buffer, landed = self._buffer, self._pinned.landed
        host = self._pinned.host[: buffer.nbytes].view(WIRE[buffer.wire])

        def work() -> None:
            create = torch.empty if len(self._places) == len(buffer.shapes) else torch.zeros
            flat = create(buffer.numel, dtype=host.dtype, device=buffer.device)
            views = buffer.split(flat)
            torch._foreach_copy_([views[place] for place in self._places], self._tensors)
            self._lanes.copy(host, flat)

        after = self._computed if landed is None else [*self._computed, landed]
        self.ready = self._lanes.run_outbound(work, self._tensors, after)
        self.source = wire_bytes(host)

    @property
    def dense(self) -> torch.Tensor:
        """The pinned memory in which the sums arrive."""
        return self._pinned.host[self._start : self._stop].view(self._buffer.dtype)

    def settle(self) -> torch.Tensor:
        """Return the sums on the host."""
        return self.dense

    def whole(self) -> None:
        """Start to copy the sums to the pushed tensors. Called on the I/O thread."""
        if self._tensors:
            self._copy_to_device(self._places, self._tensors, self._computed)

    def _copy_to_device(
        self, places: list[int], targets: list[torch.Tensor], after: Sequence[Ready]
    ) -> None:
        buffer, host = self._buffer, self.dense

        def work() -> None:
            flat = torch.empty(buffer.numel, dtype=buffer.dtype, device=buffer.device)
            self._lanes.copy(flat, host)
            views = buffer.split(flat)
            torch._foreach_copy_(targets, [views[place] for place in places])

        self._landed = self._pinned.landed = self._lanes.run_inbound(work, targets, after)

    def unpack(self, others: dict[int, torch.Tensor]) -> None:
        """Start to copy sums to ``others``, and free the memory. Call it once, after the round."""
        if others:
            targets = [tensor.data for tensor in others.values()]
            self._copy_to_device(list(others), targets, [self._lanes.record_event()])
        self._buffer.staging.give(self._pinned)

    def await_copy(self, tensor: torch.Tensor) -> None:
        """Make the calling thread's stream wait until the tensor has its sum."""
        if self._landed is not None:
            self._lanes.wait_event(self._landed, tensor)

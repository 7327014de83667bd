"""Coder: encodes one tensor in every step, and keeps its residual and momentum.

- With error feedback, what a push leaves out (the residual) is added to the next one. Momentum is
  Nesterov's, applied before encoding.
- With both, elements that ``topk`` has sent lose their momentum, as in Deep Gradient Compression:
  stale momentum would select them again in place of others.
- Encoding does not change the state. ``commit`` does, so a skipped step leaves no trace.
- The state does not include the loss scale, and never holds an infinity or a NaN.
- Methods only allocate tensors and queue tasks for the coding thread. A task captures all of its
  inputs, so attributes may be assigned at any time. Reading a tensor waits for pending tasks.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from gradsum.proto import kernels
from gradsum.proto.codings.coding import CHUNK_ELEMENTS, Array, Coding
from gradsum.proto.codings.names import CodingSpec, form_of
from gradsum.proto.codings.topk import TopK
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors import device_codings
from gradsum.worker.tensors import lanes as devices
from gradsum.worker.tensors.coding_thread import Task, submit_task
from gradsum.worker.tensors.lanes import Lanes


class CoderState(NamedTuple):
    """The error-feedback residual and momentum of a compressed tensor, kept between steps.

    Both are flat float32 tensors. None stands for zeros.
    """

    residual: torch.Tensor | None = None
    momentum: torch.Tensor | None = None


class _UncommittedPush(NamedTuple):
    """A sent gradient whose compression error has not been added to the residual yet.

    It holds the float32 gradient and its compressed bytes, on the gradient's device.
    """

    gradient: torch.Tensor
    coded: torch.Tensor


class Coder:
    """Compresses one named tensor on this rank, and keeps its residual and momentum."""

    def __init__(self, form: CodingSpec, name: str) -> None:
        self.form = form
        self.stateful = bool(form.feedback or form.momentum)
        self.deferred = False
        """Whether the caller must call ``commit``. If False, encoding updates the state itself."""
        self.scale: torch.Tensor | None = None
        """The loss scale of the gradient, read when encoding and by ``commit``; None for 1."""
        self.seed: int | None = None
        """The seed of randomized codings; None derives it from the tensor name and version."""
        self._name = name
        self._state = CoderState()
        self._push: _UncommittedPush | None = None
        self._host_push: _UncommittedPush | None = None
        self._task: Task | None = None
        self._device: torch.device | None = None  # of the last task

    @property
    def state(self) -> CoderState:
        """The error-feedback residual and momentum, on the gradient's device.

        The next ``commit`` updates them in place.

        May be assigned tensors on any device; those of another size count as zeros.
        """
        self._wait_for_task(self._state)
        return self._state

    @state.setter
    def state(self, state: CoderState) -> None:
        self._state = state

    @property
    def gradient(self) -> torch.Tensor | None:
        """A flat float32 copy of the gradient that awaits ``commit``, valid until the next push."""
        if self._push is None:
            return None
        self._wait_for_task(self._push)
        return self._push.gradient

    def encode(self, tensor: torch.Tensor, version: int) -> memoryview:
        """Compress a tensor and return its bytes. This is a blocking ``start_encoding``."""
        coded = np.empty(self._count_bytes(tensor), np.uint8)
        self.start_encoding(tensor, version, torch.from_numpy(coded)).wait()
        return coded.data

    def start_encoding(
        self, tensor: torch.Tensor, version: int, host: torch.Tensor, after: Ready | None = None
    ) -> Ready:
        """Start encoding ``tensor`` into the buffer ``host``, and return the completion event.

        This replaces any uncommitted push. The tensor must not change until the event completes.
        ``host`` is not written before the event ``after``.
        """
        source, ops = self._select_ops(tensor)
        seed = make_seed(self._name, version) if self.seed is None else self.seed
        self._push = push = None
        inputs = self._capture_inputs(source)
        if self.stateful and self.deferred:
            self._push = push = self._allocate_push(source, ops)
        return self._submit(
            ops,
            lambda: _EncodingPass(self.form, ops, inputs).encode(source, seed, host, push),
            [source, *inputs, *(push or ())],
            after,
        )

    def start_padding(
        self, tensor: torch.Tensor, host: torch.Tensor, after: Ready | None = None
    ) -> Ready:
        """Start copying the tensor to ``host`` as float32, padded to a multiple of the block size.

        This is used when a relay compresses the machine's sum instead.
        """
        source, ops = self._select_ops(tensor)

        def work() -> None:
            values = ops.flatten(source)
            for start in range(0, len(values), ops.chunk):
                blocks = ops.pad(ops.to_float(values[start : start + ops.chunk]))
                ops.copy_to_host(host, 4 * start, blocks)

        return self._submit(ops, work, [source], after)

    def commit(self, unused: Sequence[slice] = (), skipped: torch.Tensor | None = None) -> None:
        """Update residual and momentum from the last push, except for the ``unused`` elements.

        ``skipped`` is a scalar that cancels the update unless it is 0. A device reads it by itself.
        """
        if self._push is None:
            return
        push, self._push = self._push, None
        gradient, ops = self._select_ops(push.gradient)
        if skipped is not None and ops.lanes is None and skipped.item():
            return
        undo = None if skipped is None or ops.lanes is None else skipped.to(gradient.device) != 0
        inputs = self._capture_inputs(gradient)
        kept = [range(len(gradient))[elements] for elements in unused]
        self._submit(
            ops,
            lambda: _EncodingPass(self.form, ops, inputs).commit(push, kept, undo),
            [*push, *inputs, undo],
        )

    def roll_back(self) -> None:
        """Discard the uncommitted push, leaving residual and momentum unchanged."""
        self._push = None

    def _allocate_push(self, source: torch.Tensor, ops: Ops) -> _UncommittedPush:
        """Return buffers that hold a gradient and its compressed bytes until ``commit``.

        Host memory is reused to avoid page faults; devices rely on torch's caching allocator.
        """
        push = self._host_push if ops.lanes is None else None
        if push is None or push.gradient.numel() != source.numel():
            with torch.inference_mode(False):
                gradient = ops.allocate(source.numel(), torch.float32)
                push = _UncommittedPush(
                    gradient, ops.allocate(self._count_bytes(source), torch.uint8)
                )
        self._host_push = push if ops.lanes is None else None
        return push

    def _count_bytes(self, tensor: torch.Tensor) -> int:
        return -(-tensor.numel() // self.form.coding.block) * self.form.coding.block_bytes

    def _select_ops(self, tensor: torch.Tensor) -> tuple[torch.Tensor, Ops]:
        """Return the tensor to encode and its array backend. Without streams, that is the host."""
        lanes = devices.lanes_of(tensor.device)
        source = tensor.data.cpu() if lanes is None else tensor.data
        if source.device != self._device:
            self._wait_for_task(self._state)  # the state is about to change device
            self._device = source.device
        if lanes is None:
            return source, HostOps(self.form.coding)
        return source, DeviceOps(self.form.coding, lanes, source.device)

    def _capture_inputs(self, like: torch.Tensor) -> list[torch.Tensor | None]:
        """Return the residual, the momentum and the loss scale for compressing a gradient.

        The scale is copied, because GradScaler updates it in place.
        """
        self._state = CoderState(
            _match_state(self._state.residual, like) if self.form.feedback else None,
            _match_state(self._state.momentum, like) if self.form.momentum else None,
        )
        if self.scale is None or not self.stateful:
            return [*self._state, None]
        return [*self._state, self.scale.detach().to(like.device, torch.float32, copy=True)]

    def _submit(
        self,
        ops: Ops,
        work: Callable[[], None],
        uses: Sequence[torch.Tensor | None],
        after: Ready | None = None,
    ) -> Task:
        lanes = ops.lanes
        events: list[Ready] = [] if lanes is None else [lanes.record_event()]
        if after is not None:
            events.append(after)

        def run() -> Ready | None:
            if lanes is not None:
                return lanes.run_outbound(work, [used for used in uses if used is not None], events)
            with np.errstate(all="ignore"):
                work()
            return None

        task = Task(self._name, lanes, run, self._task)
        submit_task(task)
        self._task = task
        return task

    def _wait_for_task(self, tensors: Sequence[torch.Tensor | None]) -> None:
        if self._task is not None:
            self._task.hand_over([t for t in tensors if t is not None and t.device == self._device])


class _EncodingPass:
    """Compresses a tensor or updates its residual, in chunks, on the background thread."""

    def __init__(self, form: CodingSpec, ops: Ops, inputs: Sequence[torch.Tensor | None]) -> None:
        self._form = form
        self._ops = ops
        arrays = [None if tensor is None else ops.flatten(tensor) for tensor in inputs]
        self._residual, self._momentum, self._scale = arrays
        self._states = [state for state in arrays[:2] if state is not None]

    def encode(
        self, source: torch.Tensor, seed: int, host: torch.Tensor, push: _UncommittedPush | None
    ) -> None:
        """Compress ``source`` into the host buffer ``host``.

        If ``push`` is None, update residual and momentum immediately. Otherwise save the gradient
        and its compressed bytes in ``push``, so that ``commit`` can update them later.
        """
        ops = self._ops
        flat = ops.flatten(source)
        copies = [ops.flatten(buffer) for buffer in push or ()]
        for elements, span in self._split(len(flat)):
            gradient = ops.to_float(flat[elements])
            values = self._correct(gradient, elements, in_place=push is None)
            blocks = ops.pad(values if self._scale is None else values * self._scale)
            coded = ops.encode(blocks, seed + elements.start // self._form.coding.block)
            ops.copy_to_host(host, span.start, coded)
            if copies:
                copies[0][elements], copies[1][span] = gradient, coded
            else:
                self._subtract_sent(coded, elements)

    def commit(
        self, push: _UncommittedPush, kept: Sequence[range], undo: torch.Tensor | None
    ) -> None:
        """Update residual and momentum, except for the ranges in ``kept``, and unless ``undo``."""
        gradient, coded = map(self._ops.flatten, push)
        for elements, span in self._split(len(gradient)):
            parts = [slice(max(k.start, elements.start), min(k.stop, elements.stop)) for k in kept]
            views = [state[p] for state in self._states for p in parts if p.start < p.stop]
            copies = [_copy_values(view) for view in views]
            undone = [] if undo is None else [state[elements] for state in self._states]
            before = [(view, _copy_values(view)) for view in undone]
            self._correct(gradient[elements], elements, in_place=True)
            self._subtract_sent(coded[span], elements)
            for view, copy in before:
                view[:] = copy.where(undo, view)
            for view, copy in zip(views, copies, strict=True):
                view[:] = copy

    def _split(self, count: int) -> Iterator[tuple[slice, slice]]:
        """Yield each chunk's element range in the tensor and its byte range in the encoding."""
        chunk, coding = self._ops.chunk, self._form.coding
        nbytes = chunk // coding.block * coding.block_bytes
        for i in range(-(-count // chunk)):
            yield slice(i * chunk, (i + 1) * chunk), slice(i * nbytes, (i + 1) * nbytes)

    def _correct(self, gradient: Values, elements: slice, *, in_place: bool) -> Values:
        """Return the gradient without its loss scale, with momentum and residual added.

        With ``in_place``, also update the stored momentum and residual. The caller must then call
        ``_subtract_sent`` to remove the transmitted values from the residual.
        """
        values = gradient = gradient if self._scale is None else gradient / self._scale
        if self._momentum is not None:
            velocity = self._momentum[elements]
            if in_place:
                velocity *= self._form.momentum
            else:
                velocity = velocity * self._form.momentum
            velocity += gradient
            values = velocity * self._form.momentum
            values += gradient
        if self._residual is None:
            return values
        residual = self._residual[elements]
        if not in_place:
            return residual + values
        residual += values
        return residual

    def _subtract_sent(self, coded: Values, elements: slice) -> None:
        """Subtract the transmitted values from the residual, and zero non-finite state."""
        if self._residual is not None:
            momentum = None if self._momentum is None else self._momentum[elements]
            self._ops.subtract_sent(coded, self._residual[elements], momentum, self._scale)
        for state in self._states:
            self._ops.zero_nonfinite(state[elements])


def _copy_values(values: Values) -> Values:
    """Return a copy of a numpy array or of a tensor."""
    return values.clone() if isinstance(values, torch.Tensor) else values.copy()


def make_seed(name: str, step: int) -> int:
    """Return the seed that randomized compression uses for a tensor in one step."""
    return zlib.crc32(name.encode(errors="replace")) + step * 0x5BD1E995


def _match_state(kept: torch.Tensor | None, like: torch.Tensor) -> torch.Tensor:
    """Return ``kept`` on the device of ``like``, or zeros if it is None or has another size."""
    if kept is not None and kept.numel() == like.numel():
        return kept.detach().to(like.device, torch.float32).contiguous()
    with torch.inference_mode(False):
        return like.new_zeros(like.numel(), dtype=torch.float32)


def coder_of(spec: TensorSpec) -> Coder | None:
    """Return a new encoder for a tensor, or None if it is sent uncompressed or only cast."""
    form = form_of(spec.wire)
    return None if form is None else Coder(form, spec.name)


type Values = Any
"""A numpy array or a tensor. Both support slices and the arithmetic operators."""


class HostOps:
    """Array operations for encoding CPU tensors, ``chunk`` elements at a time.

    They use numpy, which is faster and starts no second OpenMP pool during the backward pass.
    Each call releases the GIL, so chunks are as large as they can be without a loss of speed. The
    results do not depend on their size.
    """

    lanes = None
    chunk = 4 * CHUNK_ELEMENTS

    def __init__(self, coding: Coding) -> None:
        self._coding = coding

    def allocate(self, count: int, dtype: torch.dtype) -> torch.Tensor:
        """Return an uninitialized tensor. numpy requests huge pages, which saves page faults."""
        return torch.from_numpy(np.empty(count * dtype.itemsize, np.uint8)).view(dtype)

    def flatten(self, tensor: torch.Tensor) -> Values:
        """Return the elements in row-major order: a view, if the tensor is contiguous."""
        tensor = tensor.resolve_neg()
        bits = tensor.view(torch.int16) if tensor.dtype is torch.bfloat16 else tensor
        return np.ascontiguousarray(bits.numpy()).reshape(-1)

    def to_float(self, values: Array) -> Values:
        """Cast elements of a flattened tensor to float32."""
        if values.dtype == np.int16:
            return np.left_shift(values.view("u2"), 16, dtype="u4").view("f4")
        if values.dtype == np.float16 and kernels.native is not None:
            wide = np.empty(values.size, "f4")
            kernels.native.divide(wide, 0, values, kernels.TYPES["float16"], 1)
            return wide
        if values.dtype == np.float16:  # numpy's cast is slow; small parts keep torch serial
            parts = torch.from_numpy(values).split(CHUNK_ELEMENTS // 2)
            return np.concatenate([part.float().numpy() for part in parts])
        return values.astype("f4", copy=False)

    def pad(self, values: Array) -> Values:
        """Pad the values to a multiple of the block size, and return one row per block."""
        block = self._coding.block
        if tail := len(values) % block:
            fill = np.resize(values[-tail:], block) if self._coding.wraps else np.zeros(block, "f4")
            values = np.concatenate((values, fill[tail:]))
        return values.reshape(-1, block)

    def encode(self, blocks: Array, seed: int) -> Values:
        """Encode blocks and return them as a flat byte array."""
        return self._coding.encode(blocks, seed).reshape(-1)

    def subtract_sent(
        self, coded: Values, residual: Values, momentum: Values, scale: Values
    ) -> None:
        """Subtract the transmitted values from the error-feedback residual.

        With top-k compression, also zero the momentum of the transmitted elements.

        Momentum and loss scale may be None.
        """
        rows = coded.reshape(-1, self._coding.block_bytes)
        if isinstance(self._coding, TopK):
            indices, sent = self._coding.unpack(rows)
            indices, sent = indices[sent != 0], sent[sent != 0]  # also drops the padding
            residual[indices] -= sent if scale is None else sent / scale
            if momentum is not None:
                momentum[indices] = 0
        else:
            sent = self._coding.decode(rows).reshape(-1)[: len(residual)]
            residual -= sent if scale is None else sent / scale

    def zero_nonfinite(self, values: Array) -> None:
        """Set infinities and NaNs to zero."""
        finite = np.isfinite(values)
        if not finite.all():
            values[~finite] = 0

    def copy_to_host(self, host: torch.Tensor, start: int, values: Array) -> None:
        """Copy the bytes of contiguous values to ``host[start:]``."""
        host.numpy()[start : start + values.nbytes] = values.reshape(-1).view(np.uint8)


class DeviceOps:
    """Torch operations for compressing tensors on their device; see ``HostOps`` for the CPU.

    All methods except ``allocate`` must run on a copy stream.
    """

    def __init__(self, coding: Coding, lanes: Lanes, device: torch.device) -> None:
        self.lanes = lanes
        self.chunk = device_codings.CHUNK
        self._coding = coding
        self._device = device

    def allocate(self, count: int, dtype: torch.dtype) -> torch.Tensor:
        return torch.empty(count, dtype=dtype, device=self._device)

    def flatten(self, tensor: torch.Tensor) -> Values:
        return tensor.resolve_neg().contiguous().view(-1)

    def to_float(self, values: torch.Tensor) -> Values:
        return values.float()

    def pad(self, values: torch.Tensor) -> Values:
        block = self._coding.block
        if tail := len(values) % block:
            wraps = self._coding.wraps
            fill = values[-tail:].repeat(block // tail) if wraps else values.new_zeros(block)
            values = torch.cat((values, fill[: block - tail]))
        return values.view(-1, block)

    def encode(self, blocks: torch.Tensor, seed: int) -> Values:
        return device_codings.encode_blocks(self._coding, blocks, seed).view(-1)

    def subtract_sent(
        self, coded: Values, residual: Values, momentum: Values, scale: Values
    ) -> None:
        rows = coded.view(-1, self._coding.block_bytes)
        sent = device_codings.decode_blocks(self._coding, rows).view(-1)[: len(residual)]
        if momentum is not None and self._coding.chooses:
            momentum.masked_fill_(sent != 0, 0)
        residual.sub_(sent if scale is None else sent.div_(scale))

    def zero_nonfinite(self, values: torch.Tensor) -> None:
        values.nan_to_num_(0.0, 0.0, 0.0)

    def copy_to_host(self, host: torch.Tensor, start: int, values: torch.Tensor) -> None:
        source = values.view(-1).view(torch.uint8)
        self.lanes.copy(host[start : start + len(source)], source)


type Ops = HostOps | DeviceOps

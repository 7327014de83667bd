"""CodedSink: copies a compressed sum to a device, and decodes it there.

The size of a sum is known only when all slices have arrived. They are then concatenated in pinned
memory, so that the number of kernels depends on the size of the tensor and not on the number of
slices.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate

import torch

from gradsum.proto.codings.coding import Coding
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors import device_codings
from gradsum.worker.tensors.host_buffers import Pinned, Staging, align_size
from gradsum.worker.tensors.lanes import Lanes
from gradsum.worker.tensors.pieces import ReplyBatch, batch_replies
from gradsum.worker.tensors.sinks import TensorSink


class _Batch:
    """A ReplyBatch in pinned memory, which is copied to the device and decoded at once."""

    def __init__(self, replies: ReplyBatch) -> None:
        self.start, self.divisor = replies.start, replies.divisor
        self.layout, self.elements = replies.layout, replies.elements
        self._fields = replies.fields
        sizes = [sum(map(len, parts)) for parts in self._fields]
        *starts, self.nbytes = accumulate(map(align_size, sizes), initial=0)
        self.spans = [slice(at, at + size) for at, size in zip(starts, sizes, strict=True)]

    def move_to(self, host: torch.Tensor) -> None:
        """Concatenate the pieces' encoded fields into the pinned buffer ``host``."""
        memory = host.numpy().data
        for parts, span in zip(self._fields, self.spans, strict=True):
            at = span.start
            for part in parts:  # numpy would release the GIL for each
                memory[at : at + len(part)] = part
                at += len(part)
        self._fields = []


class CodedSink(TensorSink):
    """Receives a compressed sum and decodes it on the target's device.

    Args:
        after: Events to wait for before writing the target.
        pushed: The pinned buffer that holds this rank's push; reused for the sum if it fits.
    """

    def __init__(
        self,
        target: torch.Tensor | Callable[[], torch.Tensor],
        wire: str,
        average: bool,
        *,
        coding: Coding,
        lanes: Lanes,
        staging: Staging,
        after: Sequence[Ready] = (),
        pushed: Pinned | None = None,
    ) -> None:
        self._make_target: Callable[[], torch.Tensor] = lambda: (
            target if isinstance(target, torch.Tensor) else target()
        )
        super().__init__(self._make_target, wire, average)
        self._coding = coding
        self._lanes = lanes
        self._staging = staging
        self._after = after
        self._pushed = pushed
        self._result: tuple[torch.Tensor, Ready] | None = None

    def mark_complete(self) -> None:
        self._copy_to_device()

    def finish(self) -> torch.Tensor:
        self.push = None
        target, end = self._copy_to_device()
        self._lanes.wait_event(end, target)
        return target

    def _copy_to_device(self) -> tuple[torch.Tensor, Ready]:
        """Start the copy and decoding if needed; return the target and the completion event."""
        if self._result is not None:
            return self._result
        lanes = self._lanes
        batches = [_Batch(each) for each in batch_replies(self._take_pieces(), self._coding)]
        *starts, nbytes = accumulate((batch.nbytes for batch in batches), initial=0)
        pinned, self._pushed = self._pushed, None
        if pinned is None or pinned.host.numel() < nbytes:
            if pinned is not None:
                self._staging.release(pinned)
            pinned = self._staging.acquire_zeroed(lanes, nbytes)
        staged = [
            (b, pinned.host[at : at + b.nbytes]) for b, at in zip(batches, starts, strict=True)
        ]
        for batch, host in staged:
            batch.move_to(host)
        with lanes.inbound_stream():
            target = self._make_target()
        data = target.data
        pinned.last_read = end = lanes.run_inbound(
            lambda: self._decode(staged, data), [data], self._after
        )
        self._staging.release(pinned)
        self._result = target, end
        return self._result

    def _decode(self, staged: Sequence[tuple[_Batch, torch.Tensor]], target: torch.Tensor) -> None:
        flat = target.view(-1) if target.is_contiguous() else target.new_empty(target.numel())
        if sum(min(batch.elements, len(flat) - batch.start) for batch, _ in staged) < len(flat):
            flat.zero_()  # no rank has pushed some of the slices
        for batch, host in staged:
            coded = target.new_empty(batch.nbytes, dtype=torch.uint8)
            self._lanes.copy(coded, host)
            fields = [coded[span] for span in batch.spans]
            values = device_codings.decode_reply(self._coding, batch.layout, fields)
            if batch.divisor != 1:
                values = device_codings.divide_exactly(values, batch.divisor)
            part = flat[batch.start : batch.start + batch.elements]
            part.copy_(values[: len(part)])
        if not target.is_contiguous():
            target.copy_(flat.view(target.shape))

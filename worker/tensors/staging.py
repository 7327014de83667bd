"""Prepares a tensor on any device for a round: the bytes to push, and a sink for the sum.

A GPU tensor is copied to pinned memory after the kernels that compute it, and sent once the I/O
thread sees that the copy has completed. Its sum arrives in the same memory. Casts and codings run
on the device, so that fewer bytes cross the bus. A large tensor without a coding is copied in
portions, while its slices are on the link (large_copies.py).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final, NamedTuple

import numpy as np
import torch

from gradsum.proto import dtypes
from gradsum.proto.codings.names import form_of
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors import lanes as devices
from gradsum.worker.tensors.coded_sink import CodedSink
from gradsum.worker.tensors.coder import Coder
from gradsum.worker.tensors.host_buffers import (
    DeviceDestination,
    Staging,
    align_size,
    view_like,
)
from gradsum.worker.tensors.lanes import Lanes
from gradsum.worker.tensors.large_copies import (
    PortionedDestination,
    PortionedDownload,
    PortionedSink,
    can_upload_early,
    is_large,
)
from gradsum.worker.tensors.sinks import TensorSink
from gradsum.worker.tensors.wire_bytes import WIRE, is_zero_copy, source_bytes, wire_bytes

type Target = torch.Tensor | Callable[[], torch.Tensor]


class PushSource(NamedTuple):
    """The bytes of a tensor to push.

    Attributes:
        memory: The bytes, or None if there is nothing to push.
        ready: The event after which they are valid, or None if they already are.
    """

    memory: memoryview | None
    ready: Ready | None


NO_SOURCE: Final = PushSource(None, None)
LOCAL_SOURCE: Final = PushSource(memoryview(b""), None)
"""Placeholder for a tensor that is not sent because the job has a single process."""


def stage_tensor(
    tensor: torch.Tensor,
    spec: TensorSpec,
    target: Target,
    average: bool,
    staging: Staging,
    coder: Coder | None = None,
    version: int = 0,
    *,
    relayed: bool = False,
    is_atomic: bool = False,
) -> tuple[TensorSink, PushSource]:
    """Prepare a tensor for a push, and return the sink for its sum and the bytes to send.

    Args:
        tensor: Must not change until its round has completed.
        target: Receives the sum or mean.
        staging: The pool of pinned memory.
        coder: The tensor's encoder, if it is compressed.
        relayed: Send float32, because a relay compresses the machine's sum.
        is_atomic: Leave a target on a device unchanged until the whole sum has arrived.
    """
    lanes = devices.lanes_of(tensor.device)
    if lanes is not None:
        lanes.require_no_capture(spec.name)
    if coder is not None:
        return attach_push(
            *_stage_coded(tensor, spec, target, average, staging, coder, version, relayed)
        )
    if lanes is None:
        created = target if isinstance(target, torch.Tensor) else target()  # a sum is certain
        sink = TensorSink(created, spec.wire, average)
        return attach_push(sink, PushSource(source_bytes(tensor, spec), None))
    source = tensor.detach()
    cast = wire_type(source, spec)
    offset = 0 if cast is None else align_size(spec.nbytes)
    pinned = staging.acquire(lanes, offset + source.numel() * source.element_size())
    start = lanes.record_event()
    host = view_like(pinned.host, source, cast)
    after = [start] if pinned.last_read is None else [start, pinned.last_read]
    if is_large(host.nbytes):
        push = PushSource(wire_bytes(host), PortionedDownload(lanes, source, host, after))
    else:
        push = _copy_to_host(lanes, source, cast, host, after)
    if is_large(host.nbytes) and can_upload_early(target) and not is_atomic:
        portions = PortionedDestination(lanes, tensor, target, staging, [start], (pinned, offset))
        return attach_push(PortionedSink(portions, spec.wire, average), push)
    destination = DeviceDestination(lanes, tensor, target, staging, [start], (pinned, offset))
    return attach_push(TensorSink(destination, spec.wire, average), push)


def attach_push(sink: TensorSink, push: PushSource) -> tuple[TensorSink, PushSource]:
    """Make a sink hold its push, so that the I/O thread does not free it. Return both."""
    sink.push = push
    return sink, push


def _stage_coded(
    tensor: torch.Tensor,
    spec: TensorSpec,
    target: Target,
    average: bool,
    staging: Staging,
    coder: Coder,
    version: int,
    relayed: bool,
) -> tuple[TensorSink, PushSource]:
    nbytes = dtypes.dense(spec.wire, spec.nbytes) if relayed else spec.nbytes
    lanes = devices.lanes_of(tensor.device)
    if lanes is None:
        sink = TensorSink(target, spec.wire, average)
        if (
            relayed
            and is_zero_copy(tensor)
            and (tensor.dtype, tensor.nbytes) == (torch.float32, nbytes)
        ):
            return sink, PushSource(wire_bytes(tensor), None)
        host, free = torch.from_numpy(np.empty(nbytes, np.uint8)), None
    else:
        pinned = staging.acquire(lanes, nbytes)
        host, free = pinned.host[:nbytes], pinned.last_read
        sink = CodedSink(
            target,
            spec.wire,
            average,
            coding=coder.form.coding,
            lanes=lanes,
            staging=staging,
            after=[lanes.record_event()],
            pushed=pinned,
        )
    if relayed:
        return sink, PushSource(host.numpy().data, coder.start_padding(tensor, host, free))
    return sink, PushSource(host.numpy().data, coder.start_encoding(tensor, version, host, free))


def _copy_to_host(
    lanes: Lanes,
    source: torch.Tensor,
    cast: torch.dtype | None,
    host: torch.Tensor,
    after: Sequence[Ready],
) -> PushSource:
    """Start to copy a tensor to the host."""

    def work() -> None:
        dense = source.resolve_conj().resolve_neg()
        lanes.copy(host, dense if cast is None else dense.to(cast))

    return PushSource(wire_bytes(host), lanes.run_outbound(work, [source], after))


def wire_type(tensor: torch.Tensor, spec: TensorSpec) -> torch.dtype | None:
    """Return the dtype to which a tensor is cast for the network, if any."""
    if tensor.is_complex() or spec.wire == spec.dtype:
        return None
    return WIRE[spec.wire]


def create_absent_sink(
    like: torch.Tensor,
    spec: TensorSpec,
    target: Callable[[], torch.Tensor],
    average: bool,
    staging: Staging,
) -> TensorSink:
    """Return a writer that receives the sum of a tensor to which only other ranks contribute.

    ``like`` gives its shape, dtype and device.
    """
    lanes = devices.lanes_of(like.device)
    if lanes is None:
        return TensorSink(target, spec.wire, average)
    if (form := form_of(spec.wire)) is not None:
        return CodedSink(
            target, spec.wire, average, coding=form.coding, lanes=lanes, staging=staging
        )
    return TensorSink(DeviceDestination(lanes, like, target, staging), spec.wire, average)


def inbound_stream(device: torch.device) -> AbstractContextManager[Any]:
    """Return a context manager that selects the host-to-device stream; a no-op on the CPU.

    Background threads use it so that their kernels do not delay the user's computation.
    """
    lanes = devices.lanes_of(device)
    return contextlib.nullcontext() if lanes is None else lanes.inbound_stream()

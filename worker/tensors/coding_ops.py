"""The array operations of a Coder: torch on a device, numpy on the host.

On the host numpy is faster, and does not start a second OpenMP pool beside the backward pass.
"""

from __future__ import annotations

from typing import Any, TypeAlias

import numpy as np
import torch

from gradsum.proto.codings.coding import CHUNK_ELEMENTS, Array, Coding
from gradsum.proto.codings.topk import TopK
from gradsum.worker.tensors import device_codings
from gradsum.worker.tensors.lanes import Lanes

Values: TypeAlias = Any
"""A numpy array or a tensor. Both support slices and the arithmetic operators."""


class HostOps:
    """Operations on CPU tensors. chunk: the number of elements to process at once."""

    lanes = None
    chunk = CHUNK_ELEMENTS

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
        """Cast elements of ``flatten`` to float32."""
        if values.dtype == np.int16:
            return np.left_shift(values.view("u2"), 16, dtype="u4").view("f4")
        if values.dtype == np.float16:  # numpy's cast is slow; small parts keep torch serial
            parts = torch.from_numpy(values).split(CHUNK_ELEMENTS // 2)
            return np.concatenate([part.float().numpy() for part in parts])
        return values.astype("f4", copy=False)

    def pad(self, values: Array) -> Values:
        """Return rows of whole blocks."""
        block = self._coding.block
        if tail := len(values) % block:
            fill = np.resize(values[-tail:], block) if self._coding.wraps else np.zeros(block, "f4")
            values = np.concatenate((values, fill[tail:]))
        return values.reshape(-1, block)

    def encode(self, blocks: Array, seed: int) -> Values:
        """Return the flat bytes of blocks."""
        return self._coding.encode(blocks, seed).reshape(-1)

    def subtract_sent(
        self, coded: Values, residual: Values, momentum: Values, scale: Values
    ) -> None:
        """Subtract a push from the residual, and zero the momentum of what ``topk`` has sent.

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
    """The same operations on a device. All but ``allocate`` must run on a lane."""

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


Ops: TypeAlias = HostOps | DeviceOps

"""Adds the machines' parts of a shard in their order, in float32 or wider, and rounds once."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gradsum.proto import kernels
from gradsum.worker.data_parallel.sharded.cache import Bytes
from gradsum.worker.exchange.frames import as_bytes, from_bytes
from gradsum.worker.tensors.wire_bytes import dtype_name


def add_parts(
    parts: Sequence[Any], dtype: torch.dtype, factors: Sequence[float], divisor: float
) -> Bytes:
    """Return the sum of two or more buffers, each times its factor, divided by ``divisor``."""
    if set(factors) == {1} and divisor in (1, len(parts)):
        result = _add_natively(parts, dtype, int(divisor))
        if result is not None:
            return result
    tensors = [from_bytes(part, dtype, [-1]) for part in parts]
    if dtype.is_floating_point:
        total = _add_floats(tensors, factors, divisor)
    else:
        total = torch.stack(tensors).sum(0).div_(int(divisor), rounding_mode="trunc")
    return as_bytes(total.to(dtype)).numpy()


def _add_natively(parts: Sequence[Any], dtype: torch.dtype, divisor: int) -> Bytes | None:
    """Return the bits of ``_add_floats``, or None if the kernels decline, as near an overflow."""
    native, own = kernels.native, kernels.TYPES.get(dtype_name(dtype))
    if native is None or own is None:
        return None
    result = np.empty(len(parts[0]), np.uint8)
    wide = np.empty(result.size // dtype.itemsize, np.float32)
    total, total_type = parts[0], own
    is_rounded = own != kernels.FLOAT32  # by the last addition
    for part in parts[1:-1] if is_rounded else parts[1:]:
        if not native.add(wide, kernels.FLOAT32, total, total_type, part, own, 1):
            return None
        total, total_type = wide, kernels.FLOAT32
    if not is_rounded:
        native.divide(result, 0, total, own, divisor)
    elif not native.add(result, own, total, total_type, parts[-1], own, divisor):
        return None
    return result


def _add_floats(parts: Sequence[Tensor], factors: Sequence[float], divisor: float) -> Tensor:
    wide = torch.float64 if parts[0].dtype == torch.float64 else torch.float32
    total = _accumulate(parts, factors, wide).div_(divisor)
    if total.sum().isfinite():
        return total
    divided_first = _accumulate(parts, [factor / divisor for factor in factors], torch.float64)
    return total.where(total.isfinite(), divided_first)


def _accumulate(parts: Sequence[Tensor], factors: Sequence[float], dtype: torch.dtype) -> Tensor:
    total = parts[0].to(dtype) * factors[0]
    for part, factor in zip(parts[1:], factors[1:], strict=True):
        total += part if factor == 1 else part.to(dtype) * factor
    return total

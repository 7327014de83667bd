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
    out = np.empty(len(parts[0]), np.uint8)
    add_pieces([(out, tuple(parts))], dtype, factors, divisor)
    return out


def add_pieces(
    batch: Sequence[tuple[Bytes, tuple[Any, ...]]],
    dtype: torch.dtype,
    factors: Sequence[float],
    divisor: float,
) -> None:
    """Write the sum of each ``(out, parts)`` like ``add_parts``. ``out`` may be one of its parts.

    The kernels compute the bits of ``_add_floats``, but stop where a sum might overflow.
    """
    native, code = kernels.native, kernels.TYPES.get(dtype_name(dtype))
    is_plain = set(factors) == {1} and divisor in (1, len(factors))
    added: Sequence[int] = [0] * len(batch)
    if native is not None and code is not None and is_plain:
        added = native.add_pieces(tuple(batch), code, int(divisor))
    for (out, parts), start in zip(batch, added, strict=True):
        if start == out.size:
            continue
        if start:  # all NaNs of such a piece get the bits that torch gives them
            out[:start] = as_bytes(from_bytes(out[:start], dtype, [-1]).double().to(dtype)).numpy()
        tensors = [from_bytes(part[start:], dtype, [-1]) for part in parts]
        if dtype.is_floating_point:
            total = _add_floats(tensors, factors, divisor)
        else:
            total = torch.stack(tensors).sum(0).div_(int(divisor), rounding_mode="trunc")
        out[start:] = as_bytes(total.to(dtype)).numpy()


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

"""The local part of a reduction: combines the tensors of several ranks in a fixed order."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import torch
from torch import Tensor

_BITWISE: Final[dict[str, Callable[..., Tensor]]] = {
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}
_OPERATIONS: Final[dict[str, Callable[..., Tensor]]] = {
    **dict.fromkeys(("SUM", "AVG", "PREMUL_SUM"), torch.add),
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    **_BITWISE,
}
_INTEGERS: Final = (torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64)


def can_reduce(op: str, dtype: torch.dtype) -> bool:
    """Return whether ``combine`` supports the name of a ReduceOp for a dtype."""
    if op not in _OPERATIONS:
        return False
    if dtype.is_complex:
        return op in ("SUM", "AVG", "PREMUL_SUM")
    if dtype.is_floating_point:
        return op not in _BITWISE
    if dtype == torch.bool and op == "AVG":
        return False
    return dtype in _INTEGERS and op != "PREMUL_SUM"


def _widen_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype of partial results, which are thus rounded only once."""
    return torch.float32 if dtype.is_floating_point and dtype.itemsize < 4 else dtype


def combine(parts: Sequence[Tensor], op: str) -> Tensor:
    """Return the reduction of tensors from first to last, in float32 for narrower floats."""
    wide = _widen_dtype(parts[0].dtype)
    total = parts[0].to(wide)
    out: Any = None if total is parts[0] else total
    for part in parts[1:]:
        is_promoted = part.itemsize > 1 or not part.is_floating_point()  # unlike float8
        total = _OPERATIONS[op](total, part if is_promoted else part.to(wide), out=out)
        out = total
    return total


def divide(total: Tensor, count: int) -> Tensor:
    """Return the mean for a sum. That of integers is an integer, as with NCCL."""
    is_exact = total.is_floating_point() or total.is_complex()
    return total.div(count, rounding_mode=None if is_exact else "trunc")

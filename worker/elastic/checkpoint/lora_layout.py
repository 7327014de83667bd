"""Converts between the two layouts of LoRA's ``lora_B`` for stacked experts.

peft stores it as ``[out, rank * experts]``, with the experts' columns interleaved. A tensor can be
split only along dimension 0, so a sharded model stores it as ``[experts, out, rank]``.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor


def is_lora_b(name: str) -> bool:
    """Return whether a dotted name refers to a ``lora_B`` weight, or to its optimizer state."""
    return "lora_B" in name.split(".")


def stack_columns(weight: Tensor, num_experts: int) -> Tensor:
    """Return a view of peft's layout as ``[experts, out, rank]``."""
    return torch.unflatten(weight, 1, (-1, num_experts)).permute(2, 0, 1)


def interleave_columns(stacked: Tensor) -> Tensor:
    """Return the stack of all experts in peft's layout."""
    return stacked.permute(1, 2, 0).flatten(1).contiguous()


def is_other_layout(name: str, first: Sequence[int], second: Sequence[int]) -> bool:
    """Return whether these are the two shapes of one ``lora_B``, in either order."""
    flat, stacked = sorted((tuple(first), tuple(second)), key=len)
    return is_lora_b(name) and len(stacked) == 3 and flat == (stacked[1], stacked[2] * stacked[0])

"""Numbers that take as many bytes on a link as real gradients, which constants do not."""

from __future__ import annotations

import torch
from torch import nn


def draw_gradient(seed: int, *shape: int) -> torch.Tensor:
    """Return normally distributed float32 numbers, which are the same in every process."""
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def sum_gradients(ranks: int, *shape: int) -> torch.Tensor:
    """Return the sum of the gradients that the ranks draw with their rank as the seed."""
    return sum((draw_gradient(rank, *shape) for rank in range(ranks)), torch.zeros(shape))


def count_wrong(actual: torch.Tensor, expected: torch.Tensor, tolerance: float = 1e-5) -> int:
    """Count the elements that differ by more than the order of the additions explains."""
    return actual.numel() - int(torch.sub(actual, expected).abs_().le(tolerance).count_nonzero())


def round_like_autocast(model: nn.Module) -> None:
    """Round the matrices' gradients to bfloat16 in every backward pass.

    This stands in for autocast, whose own products are very slow on most processors.
    """
    for weight in model.parameters():
        if weight.dim() == 2 and weight.requires_grad:
            weight.register_hook(lambda grad: grad.bfloat16().float())

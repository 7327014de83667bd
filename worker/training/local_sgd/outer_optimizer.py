"""How outer parameters follow the mean change of a round."""

from __future__ import annotations

import torch

from gradsum.worker.training.local_sgd.flat import Tensors


def average(_parameters: Tensors, outer: Tensors, change: Tensors) -> None:
    """Local SGD: the outer parameters become the mean of all ranks' parameters."""
    torch._foreach_add_(list(outer), list(change))


class OuterOptimizer:
    """DiLoCo: a torch optimizer takes the change, with the sign turned, for a gradient."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer

    def __call__(self, parameters: Tensors, outer: Tensors, change: Tensors) -> None:
        """Lend the model's parameters to the optimizer, which knows no others."""
        held = [p for group in self._optimizer.param_groups for p in group["params"]]
        gradients = [parameter.grad for parameter in held]
        for parameter in held:
            parameter.grad = None  # the optimizer skips it
        try:
            with torch.no_grad():
                torch._foreach_copy_(list(parameters), list(outer))
                for parameter, moved in zip(parameters, change, strict=True):
                    parameter.grad = moved.neg()
                self._optimizer.step()
                torch._foreach_copy_(list(outer), list(parameters))
        finally:
            for parameter, gradient in zip(held, gradients, strict=True):
                parameter.grad = gradient

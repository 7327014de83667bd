"""Reads the factors of a loss from the values that its last autograd nodes have saved."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from torch import Tensor

_MEAN: Final = 1  # at::Reduction::Mean
_LINEAR: Final = ("AddBackward", "SubBackward", "NegBackward", "ToCopyBackward")
_ELEMENTWISE_LOSSES: Final = ("MseLoss", "SmoothL1Loss", "HuberLoss", "BinaryCrossEntropy")

type Factors = tuple[tuple[Any, int], ...]
"""Scalars with their exponents. They stay on the device until the end of the step."""


def iter_summands(loss: Tensor) -> Iterator[tuple[str, Factors]]:
    """Yield the kind and the factors of each summand of a scalar loss."""
    stack: list[tuple[Any, Factors]] = [(loss.grad_fn, ())] if loss.grad_fn else []
    while stack:
        node, factors = stack.pop()
        name = node.name() if type(node).__module__ == "builtins" else ""
        is_mean = getattr(node, "_saved_reduction", None) == _MEAN
        if is_mean and name.startswith("NllLoss"):
            yield "labels", (*factors, (node._saved_total_weight.detach(), -1))
            continue
        inputs = [child for child, _ in node.next_functions]
        if name.startswith(_LINEAR):
            stack += [(child, factors) for child in inputs if child]
        elif name.startswith(("MulBackward", "DivBackward")) and not any(inputs[1:]):
            stack.append((inputs[0], (*factors, (node._saved_other, 1 if "Mul" in name else -1))))
        elif name == "MulBackward0" and inputs[0] is None:
            stack.append((inputs[1], (*factors, (node._saved_self, 1))))
        elif name == "MeanBackward0" and not node._saved_self_sym_sizes:
            stack.append((inputs[0], factors))
        elif name == "MeanBackward0":
            yield "elements", (*factors, (node._saved_self_sym_numel, -1))
        elif name.startswith(_ELEMENTWISE_LOSSES) and is_mean:
            yield "elements", (*factors, (node._saved_self.numel(), -1))
        else:
            yield "other", factors

"""Containers of experts with the interface of Hugging Face's expert modules.

``forward(hidden, top_k_index, top_k_weights)`` returns the weighted sum of each token's experts in
the dtype of ``hidden``. The index ``num_experts`` marks a dropped assignment. The result depends on
``hidden`` and on every parameter even without tokens, so idle experts get zero gradients, not None.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, nn

from gradsum.errors import UsageError
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.model_parallel.moe.kernels import Linear, apply_linear, select_kernel

type Activation = Callable[[Tensor], Tensor]


class Experts(nn.Module):
    """Sorts tokens by expert for ``forward_sorted``, and combines its results."""

    num_experts: int

    @untraced
    def forward(self, hidden: Tensor, top_k_index: Tensor, top_k_weights: Tensor) -> Tensor:
        counts = count_assignments(top_k_index, self.num_experts).tolist()
        order = top_k_index.flatten().argsort(stable=True)[: sum(counts)]
        tokens = order // top_k_index.shape[1]
        rows = self.forward_sorted(hidden.index_select(0, tokens), counts)
        rows = rows * top_k_weights.reshape(-1, 1).index_select(0, order)
        return rows.new_zeros(hidden.shape).index_add_(0, tokens, rows).to(hidden.dtype)

    def forward_sorted(self, rows: Tensor, counts: list[int]) -> Tensor:
        """Apply the first expert to the first ``counts[0]`` rows, and so on."""
        raise NotImplementedError


class ExpertList(Experts, nn.ModuleDict):
    """Arbitrary modules as experts, named by their global index."""

    def __init__(self, experts: Iterable[nn.Module]) -> None:
        super().__init__({str(index): expert for index, expert in enumerate(experts)})
        self.num_experts = len(self)

    def forward_sorted(self, rows: Tensor, counts: list[int]) -> Tensor:
        outputs = [rows[:0]]
        for (name, expert), part in zip(self.items(), rows.split(counts), strict=True):
            if not len(part):  # many modules reject an empty batch
                outputs += [p.flatten()[:0].view_as(part).to(part) for p in expert.parameters()]
                continue
            output = expert(part.clone())  # autograd forbids in-place changes to a split
            if not isinstance(output, Tensor) or output.shape != part.shape:
                got = list(output.shape) if isinstance(output, Tensor) else type(output).__name__
                raise UsageError(
                    f"expert {name} returned {got} for an input of shape {list(part.shape)}",
                    hint="an expert must return one tensor with the shape of its input",
                )
            outputs.append(output)
        return torch.cat(outputs)


class FeedForward(nn.Module):
    """A two-layer network. If ``gated``, ``up_proj`` has the gate's columns first, as in SwiGLU.

    Weights have the shape ``[*stack, in_features, out_features]``.
    """

    def __init__(
        self,
        hidden_size: int,
        intermediate_size: int,
        activation: Activation,
        gated: bool,
        bias: bool,
        stack: tuple[int, ...] = (),
        device: torch.device | str | None = None,
        dtype: torch.dtype | None = None,
    ) -> None:
        super().__init__()

        def create(*shape: int) -> nn.Parameter:
            return nn.Parameter(torch.empty(*stack, *shape, device=device, dtype=dtype))

        self.activation, self.gated = activation, gated
        width = intermediate_size * (2 if gated else 1)
        self.up_proj = create(hidden_size, width)
        self.up_bias = create(width) if bias else None
        self.down_proj = create(intermediate_size, hidden_size)
        self.down_bias = create(hidden_size) if bias else None
        self.reset_parameters()

    def reset_parameters(self) -> None:
        """Initialize both layers like ``nn.Linear``."""
        for weight, bias in ((self.up_proj, self.up_bias), (self.down_proj, self.down_bias)):
            bound = weight.shape[-2] ** -0.5
            nn.init.uniform_(weight, -bound, bound)
            if bias is not None:
                nn.init.uniform_(bias, -bound, bound)

    def extra_repr(self) -> str:
        return f"up_proj={list(self.up_proj.shape)}, gated={self.gated}"

    def _compute(self, rows: Tensor, linear: Linear) -> Tensor:
        rows = linear(rows, self.up_proj, self.up_bias)
        if self.gated:
            gate, up = rows.chunk(2, dim=-1)
            rows = self.activation(gate) * up
        else:
            rows = self.activation(rows)
        return linear(rows, self.down_proj, self.down_bias)


class SharedFeedForward(FeedForward):
    """A feed-forward network that processes every token."""

    def forward(self, hidden: Tensor) -> Tensor:
        return self._compute(hidden, apply_linear)


class FeedForwardExperts(Experts, FeedForward):
    """Feed-forward experts with stacked weights, computed together."""

    def __init__(self, num_experts: int, **options: Any) -> None:
        super().__init__(stack=(num_experts,), **options)
        self.num_experts = num_experts

    def forward_sorted(self, rows: Tensor, counts: list[int]) -> Tensor:
        if torch.is_autocast_enabled(rows.device.type) and rows.dtype != torch.float64:
            rows = rows.to(torch.get_autocast_dtype(rows.device.type))
        kernel = select_kernel(rows, counts, self.up_proj, self.down_proj)
        return kernel(self._compute, rows, counts)


def count_assignments(index: Tensor, num_experts: int) -> Tensor:
    """Count the assignments per expert, without the dropped ones."""
    return count_indices(index.flatten().long(), num_experts + 1)[:-1]


def count_indices(index: Tensor, size: int) -> Tensor:
    """Compute ``bincount`` without waiting for the device."""
    return index.new_zeros(size).scatter_add_(0, index, torch.ones_like(index))

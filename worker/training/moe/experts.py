"""Containers of experts with the interface of Hugging Face's expert modules.

``forward(hidden, top_k_index, top_k_weights)`` returns the weighted sum of each token's experts in
the dtype of ``hidden``. The index ``num_experts`` marks a dropped assignment. The result depends on
``hidden`` and on every parameter even without tokens, so idle experts get zero gradients, not None.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn import functional

from gradsum.errors import UsageError
from gradsum.worker.tensors.dynamo import untraced

Activation: TypeAlias = Callable[[Tensor], Tensor]
_Linear: TypeAlias = Callable[[Tensor, Tensor, Tensor | None], Tensor]

_CPU_CALL_COST: Final = 400_000
"""The overhead of one matrix multiplication on a CPU, in multiply-adds."""
_MAX_PADDING: Final = 2
"""The largest ratio of padded to real rows on an accelerator, which bounds activation memory."""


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
                found = list(output.shape) if isinstance(output, Tensor) else type(output).__name__
                raise UsageError(
                    f"expert {name} returned {found} for an input of shape {list(part.shape)}",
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

    def _compute(self, rows: Tensor, linear: _Linear) -> Tensor:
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
        return self._compute(hidden, _linear)


class FeedForwardExperts(Experts, FeedForward):
    """Feed-forward experts with stacked weights, computed together."""

    def __init__(self, num_experts: int, **options: Any) -> None:
        super().__init__(stack=(num_experts,), **options)
        self.num_experts = num_experts

    def forward_sorted(self, rows: Tensor, counts: list[int]) -> Tensor:
        if torch.is_autocast_enabled(rows.device.type) and rows.dtype != torch.float64:
            rows = rows.to(torch.get_autocast_dtype(rows.device.type))
        return self._select_kernel(rows, counts)(rows, counts)

    def _select_kernel(
        self, rows: Tensor, counts: list[int]
    ) -> Callable[[Tensor, list[int]], Tensor]:
        if not len(rows):
            return self._run_padded
        if _prefers_grouped_mm(rows, self.up_proj, self.down_proj):
            return self._run_grouped
        padded = len(counts) * max(counts)
        if rows.is_cpu:
            wasted = (padded - len(rows)) * self.up_proj.shape[1:].numel()
            return self._run_padded if wasted < _CPU_CALL_COST * len(counts) else self._run_loop
        return self._run_padded if padded <= _MAX_PADDING * len(rows) else self._run_loop

    def _run_padded(self, rows: Tensor, counts: list[int]) -> Tensor:
        """Pad all experts to the same number of rows and use batched multiplications."""

        def linear(batch: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
            return batch.bmm(weight) if bias is None else bias[:, None].baddbmm(batch, weight)

        longest, width = max(counts, default=0), rows.shape[1]
        padding = itertools.accumulate((longest - count for count in counts), initial=0)
        shifts = _to_device([*padding][:-1], rows)[_find_experts(rows, counts)]
        slots = torch.arange(len(rows), device=rows.device) + shifts
        batch = rows.new_zeros(self.num_experts * longest, width).index_copy_(0, slots, rows)
        batch = self._compute(batch.view(self.num_experts, longest, width), linear)
        return batch.flatten(0, 1).index_select(0, slots)

    def _run_grouped(self, rows: Tensor, counts: list[int]) -> Tensor:
        """Use ``grouped_mm``, which supports neither autocast nor a bias."""
        ends = _to_device([*itertools.accumulate(counts)], rows).int()
        experts, dtype = _find_experts(rows, counts), rows.dtype

        def linear(rows: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
            rows = functional.grouped_mm(rows.to(dtype), weight.to(dtype), offs=ends)
            if bias is None:
                return rows
            # Accumulate the gradient of the bias in float32.
            return rows + bias.float().index_select(0, experts).to(dtype)

        return self._compute(rows, linear)

    def _run_loop(self, rows: Tensor, counts: list[int]) -> Tensor:
        """Use one multiplication per expert."""

        def linear(rows: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
            biases = [None] * len(weight) if bias is None else bias.unbind()
            parts = zip(rows.split(counts), weight.unbind(), biases, strict=True)
            return torch.cat([_linear(*part) for part in parts if len(part[0])])

        return self._compute(rows, linear)


def count_assignments(index: Tensor, num_experts: int) -> Tensor:
    """Count the assignments per expert. Unlike ``bincount``, this does not synchronize a GPU."""
    index = index.flatten().long()
    return index.new_zeros(num_experts + 1).scatter_add_(0, index, torch.ones_like(index))[:-1]


def _to_device(values: list[int], like: Tensor) -> Tensor:
    return torch.tensor(values, dtype=torch.long, device="cpu").to(like.device, non_blocking=True)


def _find_experts(rows: Tensor, counts: list[int]) -> Tensor:
    """Return the expert of each sorted row."""
    return torch.repeat_interleave(_to_device(counts, rows), output_size=len(rows))


def _linear(rows: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    return rows.mm(weight) if bias is None else bias.addmm(rows, weight)


def _prefers_grouped_mm(rows: Tensor, *weights: Tensor) -> bool:
    """Return whether ``grouped_mm`` supports these tensors and, on a GPU, is a single kernel."""
    aligned = all(
        w.is_contiguous() and w.data_ptr() % 16 == 0 and w.shape[1] * rows.element_size() % 16 == 0
        for w in weights
    )
    if not (aligned and hasattr(functional, "grouped_mm")):
        return False
    if rows.is_cpu:
        return rows.dtype != torch.float64
    return (
        rows.is_cuda
        and rows.dtype == torch.bfloat16
        and torch.version.hip is None
        and torch.cuda.get_device_capability(rows.device)[0] in (9, 10)
        and len(weights[0]) < 1024
    )

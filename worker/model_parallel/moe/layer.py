"""A mixture-of-experts layer: a gate, routed experts, and optional shared experts."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterable
from fractions import Fraction
from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.nn import functional

from gradsum.errors import UsageError
from gradsum.integers import require_int
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.model_parallel.moe.experts import (
    Activation,
    ExpertList,
    FeedForwardExperts,
    SharedFeedForward,
    count_assignments,
)
from gradsum.worker.model_parallel.moe.gates import GATES, Routing
from gradsum.worker.model_parallel.moe.global_batch import GlobalBatch
from gradsum.worker.model_parallel.moe.history import ForwardHistory, ForwardRecord, flatten_mask
from gradsum.worker.model_parallel.moe.placement import get_sharding, unwrap_experts
from gradsum.worker.model_parallel.moe.statistics import (
    exclude_padding,
    is_recomputing,
    record_routing,
)

type ExpertSource = nn.Module | Callable[[], nn.Module] | Iterable[nn.Module]


class MoELayer(nn.Module):
    """A mixture-of-experts layer. Use ``shard`` to distribute its experts over the ranks.

    Args:
        hidden_size: The last dimension of the input and output.
        num_experts: The number of routed experts in the whole job.
        top_k: The number of experts per token. Default: 2, or 1 for the Switch gate.
        gate: ``"topk"``, ``"noisy"``, ``"gshard"`` or ``"switch"``.
        expert: A module to copy, a function that creates one, or a list of modules. An expert maps
            ``[tokens, hidden_size]`` to the same shape. By default the experts are feed-forward
            networks defined by the next four arguments, which is faster.
        intermediate_size: The width of a feed-forward expert. Default: ``4 * hidden_size``.
        activation: Its elementwise activation function, without parameters.
        gated: Whether it is a gated linear unit. With ``F.silu`` this gives SwiGLU.
        bias: Whether its linear layers have biases.
        shared_experts: A number of feed-forward experts, or a module, applied to every token.
        capacity_factor: If set, an expert accepts only its first
            ``ceil(capacity_factor * top_k * tokens / num_experts)`` assignments in training mode,
            in order of rank and token. The rest contribute zero.
        normalize: Whether a token's weights sum to 1, rather than being its probabilities over all
            experts. Default: ``top_k > 1``.
        noise: Whether the noisy, GShard and Switch gates are random in training mode. GShard drops
            second choices at random only if a capacity is set.
        dropout: The dropout probability of the output.
        global_batch: Whether the capacity and ``balance_loss`` count the tokens of all ranks, which
            makes them collective calls. Local SGD, DiLoCo and ``slack`` require False.
        by_machine: Whether ``shard`` makes this layer send a token once to each machine.
        device: The device of the gate and the feed-forward experts.
        dtype: Their dtype.
    """

    sends_by_machine = False  # also for layers that an earlier release has pickled

    def __init__(
        self,
        hidden_size: int,
        num_experts: int,
        *,
        top_k: int | None = None,
        gate: str = "topk",
        expert: ExpertSource | None = None,
        intermediate_size: int | None = None,
        activation: Activation = functional.gelu,
        gated: bool = False,
        bias: bool = True,
        shared_experts: int | nn.Module = 0,
        capacity_factor: float | None = None,
        normalize: bool | None = None,
        noise: bool = True,
        dropout: float = 0.0,
        global_batch: bool = True,
        by_machine: bool = False,
        device: torch.device | str | None = None,
        dtype: torch.dtype | None = None,
    ) -> None:
        super().__init__()
        self.hidden_size = require_int(hidden_size, "hidden_size", 1)
        self.num_experts = require_int(num_experts, "num_experts", 1)
        top_k = _resolve_top_k(gate, top_k, num_experts)
        width = 4 * hidden_size if intermediate_size is None else intermediate_size
        require_int(width, "intermediate_size", 1)
        if capacity_factor is not None:
            require_positive(capacity_factor, "capacity_factor")
        if isinstance(activation, type) or has_state(activation) or not callable(activation):
            raise UsageError(
                f"activation={activation!r} is not a function without parameters",
                hint="pass a function such as F.silu, or your own module as expert=",
            )
        self.capacity_factor, self.global_batch = capacity_factor, global_batch
        self.sends_by_machine = by_machine
        self.history = ForwardHistory()

        factory: dict[str, Any] = {"device": device, "dtype": dtype}
        normalize = top_k > 1 if normalize is None else normalize
        self.gate = GATES[gate](hidden_size, num_experts, top_k, normalize, noise, **factory)
        factory.update(hidden_size=hidden_size, activation=activation, gated=gated, bias=bias)
        self.experts: nn.Module = (
            FeedForwardExperts(num_experts, intermediate_size=width, **factory)
            if expert is None
            else _build_experts(expert, num_experts)
        )
        self.shared_experts: nn.Module | None = None
        if isinstance(shared_experts, nn.Module):
            self.shared_experts = shared_experts
        elif count := require_int(shared_experts, "shared_experts", 0):
            self.shared_experts = SharedFeedForward(intermediate_size=count * width, **factory)
        self.dropout = nn.Dropout(dropout)

    def __getstate__(self) -> dict[str, Any]:
        """Leave the autograd graph of the last forward pass out of copies and pickles."""
        return {**super().__getstate__(), "history": ForwardHistory()}  # type: ignore[no-untyped-call]

    def train(self, mode: bool = True) -> Self:
        """Set the mode. Passes in the other mode do not enter the next balance loss."""
        if mode != self.training:
            self.history = ForwardHistory()
        return super().train(mode)

    def get_client(self) -> Client | None:
        """Return the client of this process's job. The public subclass overrides it."""
        return None

    def get_batch(self) -> GlobalBatch:
        """Return the ranks whose tokens count toward the capacity and the balance loss."""
        return GlobalBatch(self.get_client(), self.experts) if self.global_batch else GlobalBatch()

    @untraced
    def forward(self, hidden: Tensor, *, mask: Tensor | None = None) -> Tensor:
        """Apply the layer to ``hidden`` of shape ``[..., hidden_size]``.

        ``mask`` has the shape ``[...]`` and is zero for padding, which is not routed or counted.
        """
        if hidden.shape[-1:] != (self.hidden_size,):
            raise UsageError(
                f"a MoE layer with hidden_size={self.hidden_size} received an input of shape "
                f"{list(hidden.shape)}",
                hint="move the features to the last dimension",
            )
        shape, tokens = hidden.shape[:-1], hidden.reshape(-1, self.hidden_size)
        routing: Routing = self.gate(tokens)
        wanted = routing.experts
        if mask is not None:
            mask = flatten_mask(mask, shape).to(hidden.device)
            wanted = wanted.where(mask, self.num_experts)
        index = wanted
        if self.training and self.capacity_factor is not None:
            index = self._limit(wanted, self.gate.sample_drops(routing), self.capacity_factor)
        if not is_recomputing():
            if get_sharding(self.experts) is None:
                counts = count_assignments(index, self.num_experts)
                record_routing(self.experts, counts, (index != wanted).sum())
            elif mask is not None:
                exclude_padding(unwrap_experts(self.experts), (wanted == self.num_experts).sum())
        output: Tensor = self.experts(tokens, index, routing.weights)
        if not is_recomputing():
            self.history.add(ForwardRecord(routing, shape, mask, torch.is_grad_enabled()), output)
        if self.shared_experts is not None:
            output = output + self.shared_experts(tokens)
        dropped: Tensor = self.dropout(output)
        return dropped.to(hidden.dtype).reshape(hidden.shape)

    def _limit(self, wanted: Tensor, drops: Tensor, factor: float) -> Tensor:
        """Mark ``drops`` and the assignments beyond each expert's capacity as dropped."""
        dropped = self.num_experts
        index = wanted.masked_fill(drops, dropped)
        local = torch.cat([count_assignments(index, dropped), (wanted != dropped).sum()[None]])
        before, total = self.get_batch().scan(local, "capacity")
        capacity = _compute_capacity(total[-1], factor, self.num_experts)
        experts, order = index.flatten().sort(stable=True)
        starts = local.cumsum(0) - local
        positions = torch.arange(len(order), device=order.device) + (before - starts)[experts]
        experts = experts.masked_fill(positions >= capacity, dropped)
        return experts.scatter(0, order, experts).view_as(index)


def has_state(activation: object) -> bool:
    """Return whether an activation function has parameters or buffers."""
    return isinstance(activation, nn.Module) and bool(activation.state_dict())


def require_positive(value: object, name: str) -> None:
    """Raise UsageError unless the argument ``name`` is a finite number above zero."""
    if not isinstance(value, int | float) or not 0 < value < math.inf:
        raise UsageError(f"{name}={value!r} is not a positive number")


def _compute_capacity(assignments: Tensor, factor: float, num_experts: int) -> Tensor:
    """Return ``ceil(round(factor * assignments / num_experts, 6))``, at most ``assignments``.

    Integers keep it exact on devices without float64.
    """
    ratio = Fraction(min(factor, num_experts)).limit_denominator(10**8)
    divisor = ratio.denominator * num_experts
    return (assignments * ratio.numerator + (divisor - 1 - divisor // 2_000_000)) // divisor


def _resolve_top_k(gate: str, top_k: int | None, num_experts: int) -> int:
    if gate not in GATES:
        raise UsageError(f"unknown gate {gate!r}", hint=f"use one of: {', '.join(GATES)}")
    required = GATES[gate].required_top_k
    top_k = (required or 2) if top_k is None else require_int(top_k, "top_k", 1)
    if required not in (None, top_k):
        raise UsageError(
            f"gate={gate!r} requires top_k={required}, got {top_k}", hint="use gate='topk'"
        )
    if top_k > num_experts:
        raise UsageError(
            f"top_k={top_k} exceeds num_experts={num_experts}",
            hint="num_experts is the total over all ranks",
        )
    return top_k


def _build_experts(source: ExpertSource, count: int) -> ExpertList:
    experts = []
    if isinstance(source, nn.Module) and not isinstance(source, nn.ModuleList):
        experts = [copy.deepcopy(source) for _ in range(count)]
    elif isinstance(source, Iterable):
        experts = list(source)
    elif callable(source):
        experts = [source() for _ in range(count)]
    are_modules = all(isinstance(expert, nn.Module) for expert in experts)
    if not (are_modules and len(experts) == len(set(map(id, experts))) == count):
        raise UsageError(
            f"expert= does not provide num_experts={count} distinct modules",
            hint="pass a module to copy, a function that creates one, or a list of modules",
        )
    return ExpertList(experts)

"""Load balancing over the global batch, by an auxiliary loss or by a routing bias."""

from __future__ import annotations

import weakref
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.features.components import Component
from gradsum.worker.features.conflicts import BALANCER, require_compatible
from gradsum.worker.model_parallel.moe.experts import count_assignments
from gradsum.worker.model_parallel.moe.global_batch import GlobalBatch
from gradsum.worker.model_parallel.moe.history import ForwardHistory
from gradsum.worker.model_parallel.moe.layer import MoELayer, require_positive
from gradsum.worker.model_parallel.moe.placement import get_sharding
from gradsum.worker.model_parallel.moe.statistics import is_recomputing
from gradsum.worker.steps.tracker import Step, StepListener, StepTracker

_BIAS: Final = "e_score_correction_bias"


@untraced
def balance_loss(model: nn.Module, mask: Tensor | None = None) -> Tensor:
    """Return the sum of the balance losses of a model's MoE layers, in at least float32.

    Call it on all ranks after a forward pass, and add it to the loss with a coefficient such as
    0.01. Its value and its gradient, once averaged over the ranks, are those of a single process on
    the global batch.

    All calls of a layer since the last balance loss or backward pass count as one batch. With
    gradients enabled, that excludes earlier calls whose output was discarded or has no gradient.

    Args:
        model: A module that contains MoE layers.
        mask: Zero for padding tokens, like Hugging Face's ``attention_mask``. It applies to every
            call; if their masks differ, pass them to the layer instead.

    Raises:
        UsageError: If no layer has run since the last call, or if a layer ran under reentrant
            activation checkpointing, which would leave the loss without a gradient.
    """
    layers = {m: name for name, m in model.named_modules() if isinstance(m, MoELayer)}
    if not layers:
        raise UsageError(
            f"balance_loss() found no gradsum.moe.MoE layer in {type(model).__name__}",
            hint="a Hugging Face MoE model adds its own loss if output_router_logits=True",
        )
    if not any(layer.history.last for layer in layers):
        raise UsageError(
            "balance_loss() found no new forward pass", hint="call it once after each forward pass"
        )
    sums = {layer: _consume_history(layer, name, mask) for layer, name in layers.items()}
    device = next(iter(sums.values())).device
    if synced := [layer for layer in layers if layer.global_batch]:
        batch = synced[0].get_batch()
        local = torch.cat([sums[layer].to(device) for layer in synced], dim=1)
        # The factor cancels the averaging of gradients over the ranks.
        total = batch.sum(local, "balance loss") + (local - local.detach()) * batch.size
        parts = total.split([layer.num_experts for layer in synced], dim=1)
        sums.update(zip(synced, parts, strict=True))
    return torch.stack([layer.gate.compute_loss(*sums[layer].to(device)) for layer in layers]).sum()


def _consume_history(layer: MoELayer, name: str, mask: Tensor | None) -> Tensor:
    """Return this rank's importance and load as ``[2, experts]``; zeros for a skipped layer."""
    history, layer.history = layer.history, ForwardHistory()
    if (sums := history.sum_tokens(mask)) is None:
        return layer.gate.e_score_correction_bias.new_zeros(2, layer.num_experts)
    trains = layer.training and layer.gate.weight.requires_grad and torch.is_grad_enabled()
    if trains and history.last and not history.last.grad_enabled:
        raise UsageError(
            f"the balance loss of MoE layer {name!r} would have no gradient: its last forward pass "
            "ran under no_grad() or reentrant activation checkpointing",
            hint="checkpoint with use_reentrant=False",
        )
    return sums


class _LoadCounter:
    """Forward hooks that count the assignments of one router between optimizer steps."""

    def __init__(self, block: nn.Module, router: nn.Module) -> None:
        self.router, self.experts = router, block.get_submodule("experts")
        self.counts: Tensor | None = None
        self.mask: Tensor | None = None
        # MoELayer is observed directly in order to include assignments beyond the capacity.
        self.observed = block if isinstance(block, MoELayer) else self.experts

    @property
    def bias(self) -> Tensor:
        """The router's bias, which ``Module.to`` may have replaced."""
        bias: Tensor = getattr(self.router, _BIAS)
        return bias

    def require_all_choices(self) -> None:
        """Raise UsageError if the router has choices that never reach the experts module."""
        sharding = get_sharding(self.experts)
        count = self.experts.num_experts if sharding is None else sharding.num_experts
        if self.bias.numel() != count:
            raise UsageError(
                f"{type(self.router).__name__} chooses among {self.bias.numel()} experts, but the "
                f"load of only {count} can be counted",
                hint="update the bias of such a router yourself, without LossFreeBalancer",
            )

    @untraced
    def capture_mask(self, model: nn.Module, args: Any, kwargs: dict[str, Any]) -> None:
        """Remember the padding mask of the model's forward pass."""
        mask = kwargs.get("attention_mask")
        self.mask = mask if isinstance(mask, Tensor) and mask.dim() == 2 else None

    @untraced
    def count(self, module: nn.Module, args: Any, kwargs: dict[str, Any], output: Any) -> None:
        """Add the assignments of a forward pass in training mode."""
        if not module.training or is_recomputing():
            return
        if isinstance(module, MoELayer) and (last := module.history.last):
            index, mask = last.routing.experts, last.mask
        else:
            index, mask = args[1] if len(args) > 1 else kwargs["top_k_index"], None
        mask = self.mask if mask is None else mask
        if mask is not None and mask.numel() == len(index):
            index = index.where(mask.reshape(-1, 1).to(index.device) != 0, self.bias.numel())
        counts = count_assignments(index, self.bias.numel())
        self.counts = counts if self.counts is None else counts + self.counts.to(counts.device)

    def take_counts(self) -> Tensor:
        """Return the counts and reset them."""
        counts, self.counts = self.counts, None
        return torch.zeros_like(self.bias.flatten(), dtype=torch.long) if counts is None else counts


class BiasBalancer(StepListener, Component):
    """Updates routing biases after optimizer steps; see ``gradsum.moe.LossFreeBalancer``."""

    state_name = "moe_bias"

    feature = BALANCER

    def __init__(self, client: Client, model: nn.Module, optimizer: Optimizer, rate: float) -> None:
        require_positive(rate, "rate")
        require_compatible(BALANCER, client.features, model.parameters())
        self.rate = rate
        self._client = client
        self._counters = [
            _LoadCounter(block, router)
            for block in model.modules()
            if hasattr(getattr(block, "experts", None), "num_experts")
            and (router := next((m for m in block.modules() if hasattr(m, _BIAS)), None))
        ]
        if not self._counters:
            raise UsageError(
                f"{type(model).__name__} has no MoE layer and no router with {_BIAS}",
                hint="use the model's balance loss instead: output_router_logits=True",
            )
        for counter in self._counters:
            counter.require_all_choices()
        routers = {counter.router for counter in self._counters}
        for other in [balancer for balancers in list(_active.values()) for balancer in balancers]:
            if any(counter.router in routers for counter in other._counters):
                other.close()
        self._hooks = []
        for counter in self._counters:
            self._hooks += [
                model.register_forward_pre_hook(counter.capture_mask, with_kwargs=True),
                counter.observed.register_forward_hook(counter.count, with_kwargs=True),
            ]
            if counter.bias.element_size() < 4:  # half precision would round the updates away
                counter.bias.data = counter.bias.float()
        self._tracker = StepTracker(self, client.session, optimizer=optimizer)
        _active.setdefault(optimizer, []).append(self)
        client.features.add(self)

    def get_buffers(self) -> dict[str, Tensor]:
        """Return the biases, which ``join()`` copies along with the parameters."""
        return {f"{_BIAS}.{index}": counter.bias for index, counter in enumerate(self._counters)}

    def close(self) -> None:
        """Stop updating the biases. They keep their values."""
        self._tracker.close()
        for hook in self._hooks:
            hook.remove()
        self._client.features.remove(self)

    def end_step(self, step: Step) -> None:
        """Raise the bias of each expert with less than the mean load, and lower the others."""
        first = self._counters[0]
        local = [counter.take_counts().to(first.bias.device) for counter in self._counters]
        if step.skipped:
            return
        total = GlobalBatch(self._client, first.experts).sum(torch.cat(local), "bias update")
        for counter, counts in zip(self._counters, total.split([*map(len, local)]), strict=True):
            bias, direction = counter.bias.detach(), (counts.sum() - counts * len(counts)).sign()
            bias.add_(direction.to(bias).view_as(bias), alpha=self.rate)


_active: weakref.WeakKeyDictionary[Optimizer, list[BiasBalancer]] = weakref.WeakKeyDictionary()
"""Keeps each balancer alive as long as its optimizer."""

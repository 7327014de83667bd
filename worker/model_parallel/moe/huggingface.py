"""Support for Hugging Face models: a fast path for sorted tokens, and a global balance loss.

Each modeling file has its own ``load_balancing_loss_func``, which all instances of its models
share. A sharded model marks its router logits, and that function is changed to compute the global
loss for marked logits only. A function with another formula stays as it is.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

import torch
from torch import Tensor, nn

from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.huggingface import (
    get_gate_function,
    grouped_linear,
    is_default_kernel,
    redirect_balance_loss,
    redirect_balance_losses,
)
from gradsum.worker.model_parallel.moe.kernels import (
    Linear,
    find_ends,
    find_row_experts,
    select_kernel,
)
from gradsum.worker.model_parallel.moe.placement import GENERATION, Sharding
from gradsum.worker.model_parallel.moe.trials import isolate_trial

_LAYOUTS = [
    {up, "down_proj", *biases}
    for up in ("gate_up_proj", "up_proj")
    for biases in ((), (f"{up}_bias", "down_proj_bias", "has_bias"))
]


def uses_grouped_mm(experts: Any, forward: Any) -> bool:
    """Return whether ``forward`` is transformers' default kernel, with no unknown features."""
    if not is_default_kernel(experts, forward):
        return False
    features = {name for name, value in vars(experts).items() if name.startswith("has_") and value}
    names = (name for name, _ in experts.named_parameters())
    features.update(n.removeprefix("parametrizations.").removesuffix(".original") for n in names)
    return features - {"has_gate"} in _LAYOUTS


def run_sorted(experts: Any, rows: Tensor, counts: list[int]) -> Tensor:
    """Compute what that kernel does, without its permutations, on rows that are sorted by expert.

    Like it, this multiplies in the dtype of the weights, also under autocast. Its own products
    are used only on the CPU: on most devices each of them would read the offsets back.
    """
    is_gated = getattr(experts, "has_gate", True)
    names = "gate_up_proj" if is_gated else "up_proj", "down_proj"
    up, down = (
        getattr(experts, n) if experts.is_transposed else getattr(experts, n).mT for n in names
    )
    up_bias, down_bias = (
        getattr(experts, f"{n}_bias") if experts.has_bias else None for n in names
    )
    activate = get_gate_function(experts) if is_gated else experts.act_fn

    def network(rows: Tensor, linear: Linear) -> Tensor:
        def project(rows: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
            with torch.autocast(rows.device.type, enabled=False):
                bias = None if bias is None else bias.to(weight.dtype)
                return linear(rows.to(weight.dtype), weight, bias)

        return project(activate(project(rows, up, up_bias)), down, down_bias)

    if not rows.is_cpu:
        rows = rows.to(up.dtype)
        return select_kernel(rows, counts, up, down)(network, rows, counts)
    ends = find_ends(rows, counts)

    def linear(rows: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        bias = None if bias is None else bias[find_row_experts(rows, counts)]
        output: Tensor = grouped_linear(rows, weight, bias, ends)
        return output

    return network(rows, linear)


class _RouterLogits(tuple[Tensor, ...]):
    """Router logits that carry their sharding, so that the balance loss is summed over ranks."""

    sharding: Sharding | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, (tuple(self),)


def use_global_balance_loss(model: nn.Module, sharding: Sharding) -> None:
    """Make the Hugging Face models within ``model`` balance the load of the global batch."""
    for module in model.modules():
        if not hasattr(type(module), "base_model_prefix"):  # not a PreTrainedModel
            continue
        module.register_forward_hook(functools.partial(_mark_logits, sharding))
        redirect_balance_losses(_choose_loss, _has_usual_formula)
        for cls in type(module).__mro__:
            if source := sys.modules.get(cls.__module__):
                redirect_balance_loss(_choose_loss, _has_usual_formula, source)


@untraced
def _mark_logits(sharding: Sharding, module: nn.Module, args: Any, output: Any) -> None:
    # Ranks generate different numbers of tokens, and generate() discards the loss.
    if isinstance(getattr(output, "router_logits", None), tuple) and GENERATION not in vars(module):
        output.router_logits = _RouterLogits(output.router_logits)
        output.router_logits.sharding = sharding


def _choose_loss(original: Any, gate_logits: Any, *args: Any) -> Any:
    if isinstance(gate_logits, _RouterLogits) and gate_logits.sharding:
        return _compute_loss(gate_logits.sharding, gate_logits, *args)
    return original(gate_logits, *args)


@untraced
def _compute_loss(
    sharding: Sharding,
    gate_logits: tuple[Tensor, ...],
    num_experts: int,
    top_k: int = 2,
    attention_mask: Tensor | None = None,
) -> Tensor:
    """Return the global loss. The mean of its gradients over the ranks is the global gradient."""
    counts, scores = _sum_routing(gate_logits, num_experts, top_k, attention_mask)
    totals = torch.stack([counts, scores.detach()])
    sharding.world.all_reduce(totals, "the balance loss")
    scores = totals[1] + (scores - scores.detach()) * sharding.world.size
    return _weigh_load(totals[0], scores, top_k)


def _sum_routing(
    gate_logits: tuple[Tensor, ...], num_experts: int, top_k: int, attention_mask: Tensor | None
) -> tuple[Tensor, Tensor]:
    """Return each expert's number of tokens, and the sum of its probabilities."""
    counts, scores = (gate_logits[0].new_zeros(num_experts, dtype=torch.float32) for _ in range(2))
    for logits in gate_logits:
        probabilities = logits.to(counts.device).softmax(-1)
        mask = counts.new_ones(len(logits)) if attention_mask is None else attention_mask
        mask = mask.reshape(-1, 1).to(counts)
        selected = probabilities.topk(top_k).indices
        counts.scatter_add_(0, selected.flatten(), mask.expand_as(selected).flatten())
        scores = scores + (probabilities.float() * mask).sum(0)
    return counts, scores


def _weigh_load(counts: Tensor, scores: Tensor, top_k: int) -> Tensor:
    rows = counts.sum() / top_k
    return (counts / rows * (scores / rows)).sum() * len(counts)


@functools.cache
def _has_usual_formula(function: Any) -> bool:
    """Return whether a balance loss has the values and gradients of ours on small inputs."""
    with isolate_trial() as generator, torch.enable_grad():
        padding = torch.arange(6, device="cpu") < torch.tensor([[6], [4]], device="cpu")
        for count, top_k, mask in (4, 2, None), (7, 3, padding.long()), (16, 1, None):
            logits = 3 * torch.randn(
                2, 12, count, generator=generator, dtype=torch.float32, device="cpu"
            )
            logits.requires_grad_()
            expected = _weigh_load(*_sum_routing(logits.unbind(), count, top_k, mask), top_k)
            wanted = expected, torch.autograd.grad(expected, logits)
            try:
                loss = function(logits.unbind(), count, top_k, mask)
                found = loss, torch.autograd.grad(loss, logits)
                torch.testing.assert_close(found, wanted, check_dtype=False)
            except Exception:  # the usual function accepts these inputs
                return False
    return True

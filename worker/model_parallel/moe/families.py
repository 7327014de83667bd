"""Finds the experts of a model, and adapts the Hugging Face families whose interface differs.

The usual experts module has ``num_experts``, stacked weights, and
``forward(hidden_states, top_k_index, top_k_weights)`` for two-dimensional inputs.
"""

from __future__ import annotations

import functools
import inspect
import re
from collections.abc import Callable
from typing import Any, Final

import torch
from torch import Tensor, nn

from gradsum.errors import UsageError
from gradsum.worker.compat.library_versions import require_version
from gradsum.worker.model_parallel.moe.adapters import is_from_peft
from gradsum.worker.model_parallel.moe.statistics import exclude_padding

_EXPERTS_NAME: Final = re.compile(
    r"experts(\.base_layer|\.original_module|\.modules_to_save\.[^.]+)*$"
)


type Forward = Callable[..., Tensor]
type Dispatch = Callable[..., Tensor]
"""Gives tokens to their experts. It has the arguments of ``run_experts`` from ``forward`` on."""


class Family:
    """The usual interface.

    Attributes:
        changes_block: Whether ``adapt_block`` replaces code of the module that calls the experts.
    """

    changes_block = False

    def count_experts(self, experts: Any) -> int:
        """Return the number of experts that have weights."""
        return int(experts.num_experts)

    def count_choices(self, experts: Any) -> int:
        """Return the number of indices that the unsharded experts accept."""
        return self.count_experts(experts)

    def count_rows(self, experts: Any) -> int:
        """Return how many rows of a stacked tensor belong to one expert."""
        return 1

    def is_stack(self, experts: Any, tensor: Tensor) -> bool:
        """Return whether ``tensor`` has the rows of all experts."""
        return tensor.shape[:1] == (self.count_experts(experts) * self.count_rows(experts),)

    def adapt_experts(self, experts: Any, count: int) -> None:
        """Prepare the experts module for ``count`` local experts."""
        experts.num_experts = count

    def adapt_block(self, block: nn.Module) -> None:
        """Prepare the module that calls the experts."""

    def call_layer(self, layer: Any, hidden: Tensor, index: Tensor, weights: Tensor) -> Tensor:
        """Call the experts as their model does, or their block if the family changes that."""
        output: Tensor = layer.forward(hidden, index, weights)
        return output

    def run(self, experts: Any, dispatch: Dispatch, forward: Forward, *inputs: Tensor) -> Tensor:
        """Run the sharded experts. ``forward`` is their original method."""
        return dispatch(forward, *inputs)


class _Dbrx(Family):
    """The weights of the experts are concatenated, and the tokens keep their batch dimension."""

    def count_rows(self, experts: Any) -> int:
        return int(experts.ffn_hidden_size)

    def call_layer(self, layer: Any, hidden: Tensor, index: Tensor, weights: Tensor) -> Tensor:
        return super().call_layer(layer, hidden[None], index, weights)[0]

    def run(self, experts: Any, dispatch: Dispatch, forward: Forward, *inputs: Tensor) -> Tensor:
        hidden, *routing = inputs
        rows = hidden.flatten(0, -2)
        output = dispatch(lambda *args: forward(*args).flatten(0, 1), rows, *routing)
        return output.view_as(hidden)


class _LongCat(Family):
    """The last experts return their input. One stack has unused rows for them."""

    def count_experts(self, experts: Any) -> int:
        return int(experts.num_routed_experts)

    def count_choices(self, experts: Any) -> int:
        return int(experts.total_experts)

    def is_stack(self, experts: Any, tensor: Tensor) -> bool:
        return len(tensor) in (experts.num_routed_experts, experts.total_experts)

    def adapt_experts(self, experts: Any, count: int) -> None:
        experts.first_identity_expert = experts.num_routed_experts
        experts.num_routed_experts = count
        experts.total_experts = count + 1

    def run(self, experts: Any, dispatch: Dispatch, forward: Forward, *inputs: Tensor) -> Tensor:
        hidden, index, weights = inputs
        count = experts.first_identity_expert
        is_identity = index >= count
        exclude_padding(experts, is_identity.sum())
        routing = index.clamp(max=count), weights.masked_fill(is_identity, 0)
        kept = hidden * weights.where(is_identity, 0).sum(1, keepdim=True)

        def run_local(experts: Any, rows: Tensor, index: Tensor, weights: Tensor) -> Tensor:
            # The original needs two choices or more, so add an identity expert of weight 0.
            pad = nn.functional.pad
            index = pad(index, (0, 1), value=experts.num_routed_experts)
            return forward(experts, rows, index, pad(weights, (0, 1)))

        return dispatch(run_local, hidden, *routing) + kept.to(hidden.dtype)


class _Llama4(Family):
    """The block gives every token to every expert, scaled by a score that is mostly zero."""

    changes_block = True

    def adapt_block(self, block: Any) -> None:
        block.__class__ = _make_sparse_block(block.__class__)

    def call_layer(self, layer: Any, hidden: Tensor, index: Tensor, weights: Tensor) -> Tensor:
        output: Tensor = layer.forward(hidden[None])[0]
        return output

    def run(self, experts: Any, dispatch: Dispatch, forward: Forward, *inputs: Tensor) -> Tensor:
        return dispatch(_run_llama4_experts, *inputs, takes_sorted=True)


@functools.cache
def _make_sparse_block(cls: Any) -> type:
    """Derive a class of Llama 4's block that gives a token only to its chosen experts."""

    def forward(self: Any, hidden_states: Tensor) -> tuple[Tensor, Tensor]:
        tokens = hidden_states.flatten(0, -2)
        scores, logits = self.router(tokens)
        index = logits.topk(self.top_k).indices
        rows = (tokens[:, None] * scores.gather(1, index)[..., None]).flatten(0, 1)
        routed = self.experts(rows, index.reshape(-1, 1), rows.new_ones(len(rows), 1))
        output = self.shared_expert(tokens)
        return output.add_(routed.unflatten(0, index.shape).sum(1)), logits

    return type(cls.__name__, (cls,), {"forward": forward})


def _run_llama4_experts(experts: Any, rows: Tensor, counts: list[int]) -> Tensor:
    parts = rows.split(counts)
    outputs = []
    for part, first, second in zip(parts, experts.gate_up_proj, experts.down_proj, strict=True):
        gate, up = (part @ first).chunk(2, dim=-1)
        outputs.append((experts.act_fn(gate) * up) @ second)
    return torch.cat(outputs)


_USUAL: Final = Family()
_FAMILIES: Final = {
    "DbrxExperts": _Dbrx(),
    "LongcatFlashExperts": _LongCat(),
    "Llama4TextExperts": _Llama4(),
}


def get_family(experts: nn.Module) -> Family:
    """Return the family of an unsharded experts module."""
    cls = type(experts)
    if not cls.__module__.startswith("transformers."):
        return _USUAL
    family = _FAMILIES.get(cls.__name__, _USUAL)
    if isinstance(family, _LongCat) and not hasattr(experts, "num_routed_experts"):
        return _USUAL  # in newer releases, its block computes the identity experts
    return family


def is_usual(experts: nn.Module) -> bool:
    """Return whether an experts module needs no adaptation."""
    return get_family(experts) is _USUAL


def find_experts(model: nn.Module) -> dict[str, Any]:
    """Return the experts modules by name, or raise an error that says why there are none."""
    modules = {name: module for name, module in model.named_modules() if not is_from_peft(module)}
    layers = {name: module for name, module in modules.items() if _has_interface(name, module)}
    if layers:
        return layers
    for name, module in reversed(modules.items()):  # children before their parents
        if obstacle := _find_obstacle(name, module):
            if any(type(m).__module__.startswith("transformers.") for m in modules.values()):
                require_version("moe.shard", "transformers")
            raise UsageError(
                f"cannot shard the experts of {type(model).__name__}: {name!r} "
                f"({type(module).__name__}) {obstacle}",
                hint="train it without shard(), with all experts on every rank, or split its "
                "layers with gradsum.Pipeline. shard() needs a module with num_experts, stacked "
                "weights and forward(hidden_states, top_k_index, top_k_weights)",
            )
    raise UsageError(
        f"{type(model).__name__} has no experts",
        hint="gradsum.moe.replace() adds experts to a dense model",
    )


def _list_arguments(module: nn.Module) -> list[str]:
    return list(inspect.signature(module.forward).parameters)


def _has_interface(name: str, module: nn.Module) -> bool:
    if (family := get_family(module)) is not _USUAL:
        return family.count_experts(module) > 0
    if not isinstance(getattr(module, "num_experts", None), int):
        return False
    arguments = _list_arguments(module)
    if type(module).__module__.startswith("transformers.") and isinstance(module, nn.ModuleDict):
        return False
    return len(arguments) == 3 and bool(_EXPERTS_NAME.search(name) or arguments[1] == "top_k_index")


def _find_obstacle(name: str, module: nn.Module) -> str | None:
    """Return why a module cannot be sharded, if it holds experts."""
    kind = type(module).__name__
    is_named = bool(_EXPERTS_NAME.search(name)) or kind.endswith("Experts")
    if "shared" in f"{name.rpartition('.')[2]} {kind}".lower():
        return None
    if isinstance(module, nn.ModuleDict) and is_named:
        return "holds each expert as a separate module, not as stacked weights"
    if isinstance(module, nn.ModuleList) and is_named:
        return (
            "holds each expert as a separate module, not as stacked weights. Most families are "
            "stacked in transformers 5, unless they are quantized or use trust_remote_code"
        )
    arguments = ", ".join(_list_arguments(module))
    if is_named:
        if len(_list_arguments(module)) == 3:
            return "has no integer attribute num_experts"
        return f"is called as forward({arguments}), without each token's experts and weights"
    if re.search("moe$", kind, re.IGNORECASE) and hasattr(module, "num_experts"):
        return "computes its experts itself, without a module for them"
    return None

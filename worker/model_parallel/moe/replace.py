"""Upcycling: replace the feed-forward blocks of a dense model with copies behind a gate."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, Final

import torch
from torch import Tensor, nn

from gradsum.errors import UsageError
from gradsum.integers import require_int
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.modules import get_child_dict, get_forward_hooks, get_forward_pre_hooks
from gradsum.worker.model_parallel.moe.experts import SharedFeedForward
from gradsum.worker.model_parallel.moe.layer import MoELayer, has_state
from gradsum.worker.model_parallel.moe.shard import check_unwrapped

type Predicate = Callable[[str, nn.Module], bool]

_LLAMA_LIKE: Final = frozenset(
    f"{family}MLP"
    for family in ("Llama", "Mistral", "Qwen2", "Qwen3", "Gemma", "Gemma2", "Gemma3", "Granite")
)
"""Listed by name, since other classes with the same children compute different functions."""
_FIXED_OPTIONS: Final = frozenset(("expert", "intermediate_size", "activation", "gated", "bias"))


def replace_blocks(
    client: Client | None,
    layer_type: type[MoELayer],
    model: nn.Module,
    num_experts: int,
    predicate: Predicate | None = None,
    **options: Any,
) -> None:
    """Replace the selected blocks in place; see ``gradsum.moe.replace``."""
    if fixed := sorted(_FIXED_OPTIONS & options.keys()):
        raise UsageError(
            f"replace() copies the model's blocks, so it does not accept {fixed[0]}=",
            hint="assign a gradsum.moe.MoE to the model yourself",
        )
    require_int(options.get("shared_experts", 0), "shared_experts", 0)
    blocks = _find_blocks(model, predicate or (lambda name, _: name.split(".")[-1] == "mlp"))
    if not blocks:
        raise UsageError(
            f"replace() found no dense feed-forward block in {type(model).__name__}",
            hint="select the blocks with predicate=lambda name, module: ...",
        )
    check_unwrapped(client, blocks, "replace")
    names = {block: name for name, block in blocks.items()}  # a tied block stays tied
    layers = {b: _upcycle(layer_type, name, b, num_experts, options) for b, name in names.items()}
    for name, block in blocks.items():
        parent, _, attribute = name.rpartition(".")
        setattr(model.get_submodule(parent), attribute, layers[block])


def _find_blocks(module: nn.Module, predicate: Predicate, prefix: str = "") -> dict[str, nn.Module]:
    """Return the outermost selected modules, except those in or around existing experts."""
    blocks = {}
    for name, child in get_child_dict(module).items():  # named_children() omits tied modules
        if child is None or hasattr(child, "experts"):
            continue
        dense = not any(hasattr(inner, "experts") for inner in child.modules())
        if dense and predicate(prefix + name, child):
            blocks[prefix + name] = child
        else:
            blocks |= _find_blocks(child, predicate, f"{prefix}{name}.")
    return blocks


def _upcycle(
    layer_type: type[MoELayer], name: str, block: nn.Module, count: int, options: dict[str, Any]
) -> MoELayer:
    try:
        inspect.signature(block.forward).bind(None)
    except TypeError:
        raise UsageError(
            f"{name!r} cannot be an expert: its forward() requires more than one argument",
            hint="select modules that map one tensor to a tensor of the same shape",
        ) from None
    defaults, weights = _read_block(block)
    default = torch.empty(0, device=torch.get_default_device())
    like = next((p for p in block.parameters() if p.is_floating_point()), default)
    options = {"normalize": True, "device": like.device, "dtype": like.dtype, **defaults, **options}
    if options["hidden_size"] is None:
        raise UsageError(f"cannot infer the input size of {name!r}", hint="pass hidden_size=")
    layer = layer_type(num_experts=count, **options)
    for key, parts in weights.items():
        parameter = layer.experts.get_parameter(key)
        parameter.detach().copy_(torch.cat(parts, dim=-1).detach())
        parameter.requires_grad_(any(p.requires_grad for p in block.parameters()))
    if isinstance(shared := layer.shared_experts, SharedFeedForward):  # start with a zero output
        nn.init.zeros_(shared.down_proj)
        if shared.down_bias is not None:
            nn.init.zeros_(shared.down_bias)
    return layer.train(block.training)


def _read_block(block: Any) -> tuple[dict[str, Any], dict[str, list[Tensor]]]:
    """Return the layer options for a block, and its weights if the grouped experts can run it."""
    kind = type(block).__name__ if _is_unmodified(block) else None
    options: dict[str, Any]
    if kind == "GPT2MLP" and not has_state(block.act):
        up, down = [block.c_fc], block.c_proj
        options = {"activation": block.act, "dropout": block.dropout.p}
        weights = {"up_proj": [block.c_fc.weight], "down_proj": [down.weight]}
    elif kind in _LLAMA_LIKE and not has_state(block.act_fn):
        up, down = [block.gate_proj, block.up_proj], block.down_proj
        options = {"activation": block.act_fn, "gated": True}
        weights = {"up_proj": [linear.weight.T for linear in up], "down_proj": [down.weight.T]}
    else:
        sizes = (getattr(m, "in_features", getattr(m, "nx", None)) for m in block.modules())
        return {"expert": block, "hidden_size": next(filter(None, sizes), None)}, {}
    if down.bias is not None:
        weights |= {"up_bias": [linear.bias for linear in up], "down_bias": [down.bias]}
    options["intermediate_size"], options["hidden_size"] = weights["down_proj"][0].shape
    return options | {"bias": down.bias is not None}, weights


def _is_unmodified(block: nn.Module) -> bool:
    """Return whether a block has no adapters, quantized layers, hooks or partly frozen weights."""
    stock = ("torch.nn.modules.", "transformers.models.", "transformers.activations")
    return len({p.requires_grad for p in block.parameters()}) == 1 and all(
        type(module).__module__.startswith((*stock, "transformers.pytorch_utils"))
        and not (get_forward_hooks(module) or get_forward_pre_hooks(module))
        and "forward" not in vars(module)
        for module in block.modules()
    )

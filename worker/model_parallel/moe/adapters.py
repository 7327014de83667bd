"""Shards the LoRA adapters of stacked experts with them.

peft adapts a stack with a ``ParamWrapper`` around the experts module, which adds the update to the
stack during each call. Adapters are always created whole and then sliced, so their initial values
are those of a single process, whether they are added before or after ``shard``.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import Any, Final

import torch
from torch import Tensor, nn

from gradsum.errors import UsageError
from gradsum.worker.compat import patches
from gradsum.worker.compat.huggingface import IS_TRANSPOSED
from gradsum.worker.compat.library_versions import require_version
from gradsum.worker.compat.modules import get_forward_pre_hooks
from gradsum.worker.compat.overrides import LOAD_TENSORS, overrides
from gradsum.worker.elastic.checkpoint.lora_layout import stack_columns
from gradsum.worker.model_parallel.moe.placement import (
    find_sharded,
    keep_local_rows,
    list_expert_tensors,
    update_names,
)
from gradsum.worker.model_parallel.split.guards import guard_state_dicts
from gradsum.worker.tensors.holders import get_holders

_ACTIVE: Final = "_gradsum_adapters"
_LOADING: Final = "_gradsum_loads_adapter"


class _StackedLinear(nn.Linear):
    """A ``lora_B`` whose weight has the shape ``[local experts, out, rank]``."""

    num_experts: int

    @overrides(LOAD_TENSORS)
    def _load_tensors(self, state_dict: Any, prefix: str, *args: Any, **kw: Any) -> None:
        whole = state_dict.get(key := f"{prefix}weight")
        if getattr(whole, "shape", None) == (self.out_features, self.in_features):
            state_dict[key] = stack_columns(whole, self.num_experts).contiguous()
        getattr(super(), LOAD_TENSORS)(state_dict, prefix, *args, **kw)


def is_from_peft(module: nn.Module) -> bool:
    """Return whether peft defines the class of ``module``."""
    return type(module).__module__.startswith("peft.")


def _is_parameter_wrapper(module: nn.Module) -> bool:
    return is_from_peft(module) and type(module).__name__ == "ParamWrapper"


def list_wrappers(model: nn.Module, name: str) -> list[Any]:
    """Return the modules that have wrapped the experts ``name``, from the inside out."""
    wrappers = []
    while name.endswith(".base_layer"):
        name = name.removesuffix(".base_layer")
        wrappers.append(model.get_submodule(name))
    return wrappers


def check_wrappers(model: nn.Module, name: str) -> None:
    """Raise an error if the experts ``name`` have a wrapper that cannot be sharded."""
    for wrapper in list_wrappers(model, name):
        if is_from_peft(wrapper):
            require_version("LoRA on sharded experts", "peft")
        if not _is_parameter_wrapper(wrapper):
            problem = f"a {type(wrapper).__name__} has wrapped its module"
        elif wrapper.get_param().dim() != 3:
            problem = f"the adapter of {wrapper.parameter_name!r} is shared by all experts"
        else:
            continue
        raise UsageError(
            f"cannot shard {name!r}: {problem}",
            hint="adapt experts with peft's LoRA, and only their three-dimensional parameters",
        )


def shard_adapters(model: nn.Module) -> None:
    """Slice the adapters of sharded experts that are still whole. It does not communicate."""
    layers = {n: e for n, e in find_sharded(model).items() if e.sharding.group.size > 1}
    for name, experts in layers.items():
        check_wrappers(model, name)
        for path, tensor in list_expert_tensors(experts):
            if get_holders(tensor) is None:
                raise UsageError(
                    f"{path!r} was added inside the sharded experts {name!r}",
                    hint="add all adapters before shard() if the experts are separate modules, "
                    "or leave the experts out with exclude_modules",
                )
        for wrapper in list_wrappers(model, name):
            _shard_wrapper(wrapper, experts)
    if layers:
        update_names(model)
        world = experts.sharding.world
        guard_state_dicts(model, world.ranks[world.index])


def _shard_wrapper(wrapper: Any, experts: Any) -> None:
    if _note_adapters not in get_forward_pre_hooks(wrapper).values():
        wrapper.register_forward_pre_hook(_note_adapters)
    sharding, count = experts.sharding, wrapper.num_experts
    for adapter, up in wrapper.lora_B.items():
        if not isinstance(up, _StackedLinear):
            down = wrapper.lora_A[adapter]
            keep_local_rows(down, "weight", sharding, len(down.weight) // count)
            stacked = stack_columns(up.weight.detach(), count).contiguous()
            up.weight = nn.Parameter(stacked, up.weight.requires_grad)
            up.__class__, up.num_experts = _StackedLinear, count
            keep_local_rows(up, "weight", sharding)


def _note_adapters(wrapper: Any, args: Any) -> None:
    active = wrapper.merged_adapters or wrapper.active_adapters
    names = [] if wrapper.disable_adapters else sorted(set(active) & set(wrapper.lora_A))
    vars(wrapper.get_base_layer())[_ACTIVE] = zlib.crc32(" ".join(names).encode())


def pop_adapters_checksum(experts: nn.Module) -> int:
    """Return a checksum of the names of the adapters of the current call, or 0 without any."""
    return int(vars(experts).pop(_ACTIVE, 0))


def patch_peft() -> None:
    """Make peft keep the adapters of sharded experts sharded. Other models are not affected."""
    patches.LORA_CREATE.install(_create_whole)
    patches.LORA_FACTORS.install(_get_delta_factors)
    patches.LORA_DELTA.install(_get_delta_weight)
    patches.INJECT_ADAPTER.install(_inject_adapter)
    patches.UNLOAD_ADAPTERS.install(_unload)
    patches.MISMATCHED_KEYS.install(_keep_sliced_keys)
    patches.LOAD_ADAPTER.install(_load_adapter)


def _keep_sliced_keys(
    original: Callable[..., Any], model: nn.Module, state_dict: Any, *args: Any, **kwargs: Any
) -> Any:
    """Keep ``ignore_mismatched_sizes`` from dropping whole tensors, which are sliced later."""
    own = model.state_dict() if find_sharded(model) else {}
    sliced = {k: v for k, v in state_dict.items() if k in own and get_holders(own[k])}
    rest = {key: value for key, value in state_dict.items() if key not in sliced}
    kept, mismatched = original(model, rest, *args, **kwargs)
    return kept | sliced, mismatched


def _create_whole(original: Callable[..., Any], wrapper: Any, *args: Any, **kwargs: Any) -> Any:
    stack = wrapper.get_param()
    if stack.dim() == 3 and (holders := get_holders(stack)) and holders.rows:
        wrapper.num_experts = holders.rows[2]
    return original(wrapper, *args, **kwargs)


def _inject_adapter(
    original: Callable[..., Any], tuner: Any, model: nn.Module, *args: Any, **kwargs: Any
) -> Any:
    result = original(tuner, model, *args, **kwargs)
    if _LOADING not in vars(model):
        shard_adapters(model)
    return result


def _load_adapter(original: Callable[..., Any], model: nn.Module, *args: Any, **kwargs: Any) -> Any:
    """Slice a new adapter only after transformers has loaded it, which runs no hooks."""
    vars(model)[_LOADING] = True
    try:
        return original(model, *args, **kwargs)
    finally:
        del vars(model)[_LOADING]
        shard_adapters(model)


def _unload(original: Callable[..., nn.Module], *args: Any, **kwargs: Any) -> nn.Module:
    model = original(*args, **kwargs)
    shard_adapters(model)  # the names of the experts' tensors have changed
    return model


def _compute_factors(wrapper: Any, adapter: str) -> tuple[Tensor, Tensor]:
    """Return two stacks whose product is the unscaled update of this rank's experts."""
    up = wrapper.lora_B[adapter].weight
    down = wrapper.lora_A[adapter].weight.unflatten(0, (len(up), up.shape[2]))
    if getattr(wrapper, IS_TRANSPOSED, False):
        return up.view_as(up), down  # peft would register a parameter a second time
    return down.mT, up.mT


def _get_delta_factors(original: Callable[..., Any], wrapper: Any, adapter_name: str) -> Any:
    if not isinstance(wrapper.lora_B[adapter_name], _StackedLinear):
        return original(wrapper, adapter_name)
    factors, dtype = _compute_factors(wrapper, adapter_name), wrapper.get_param().dtype
    return *(factor.to(dtype) for factor in factors), wrapper.scaling[adapter_name]


def _get_delta_weight(
    original: Callable[..., Any], wrapper: Any, adapter_name: str, *args: Any, **kwargs: Any
) -> Any:
    if not isinstance(wrapper.lora_B[adapter_name], _StackedLinear):
        return original(wrapper, adapter_name, *args, **kwargs)
    delta = torch.bmm(*_compute_factors(wrapper, adapter_name)) * wrapper.scaling[adapter_name]
    return delta.to(wrapper.get_param())

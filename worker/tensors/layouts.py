"""Gives a tensor that was sent or stored the memory layout of its parameter.

Tensors travel in row-major order, and torch's ``load_state_dict`` keeps the strides that it is
given. A fused optimizer walks through the memory of a parameter, its gradient and its state side by
side. If their strides differ, it raises on a GPU, and on a CPU it updates the wrong elements.

Other optimizers may need row-major state, or compute norms whose last bits depend on the layout.
So only the entries that torch itself creates in that layout are changed, and the gradients only of
fused groups.

Entries that a subclass of torch's optimizers adds keep their layout, and offloaded state stays on
the host. If a model changes its layout between a load and the next step, the converted state of a
fused optimizer follows again.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Mapping
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.fsdp import get_local_shard, shard_like

_ELEMENTWISE: Final = frozenset(
    "exp_avg exp_avg_sq max_exp_avg_sq momentum_buffer sum square_avg grad_avg acc_delta exp_inf "
    "ax prev step_size".split()
)
"""The entries of state that torch's optimizers create in the layout of their parameter."""

_converted: set[int] = set()
"""The IDs of fused parameters whose state was converted at a load, and that have not stepped."""


def is_fused(group: Mapping[str, Any]) -> bool:
    """Return whether the kernel of a parameter group needs equal strides."""
    return bool(group.get("fused"))


def _list_matched_entries(state: Any, group: Mapping[str, Any]) -> list[Any]:
    """Return the keys of a parameter's state that must have its layout.

    A subclass of one of torch's optimizers may keep further entries in any layout. An optimizer
    with names of its own gets the layout only if it is fused.
    """
    if not isinstance(state, dict) or not ("fused" in group or "capturable" in group):
        return []
    known = [key for key in state if key in _ELEMENTWISE]
    if not known and is_fused(group):
        return list(state)
    return known


def _match_entries(state: Any, parameter: Tensor, group: Mapping[str, Any]) -> dict[Any, Any]:
    """Return those entries of a parameter's state that had to be copied into its layout."""
    keys = _list_matched_entries(state, group)
    matched = {key: match_layout(state[key], parameter) for key in keys}
    return {key: value for key, value in matched.items() if value is not state[key]}


def compute_strides(parameter: Tensor) -> tuple[int, ...]:
    """Return the strides of ``zeros_like(parameter)``, which are dense even if its own are not."""
    plain = torch.empty_strided(parameter.shape, parameter.stride(), device="meta")
    return torch.empty_like(plain, device="meta").stride()


def apply_strides(tensor: Tensor, strides: tuple[int, ...]) -> Tensor:
    """Return ``tensor`` if it has these strides, and otherwise a copy that has them."""
    if tensor.stride() == strides:
        return tensor
    return tensor.new_empty_strided(tensor.shape, strides).copy_(tensor.detach())


def match_layout(value: Any, parameter: Tensor) -> Any:
    """Return ``value``, with the parameter's layout for each tensor in it that has its shape.

    Devices and dtypes stay, and so do sparse tensors and subclasses such as quantized state.
    """
    if type(value) is dict:
        return {key: match_layout(item, parameter) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(match_layout(item, parameter) for item in value)
    local = get_local_shard(value)
    like = get_local_shard(parameter)
    if type(local) is not Tensor or not (_has_strides(local) and _has_strides(like)):
        return value
    if local.shape != like.shape or local.stride() == like.stride():
        return value
    matched = apply_strides(local, compute_strides(like))
    return value if matched is local else shard_like(matched, value)


def place_state(
    state: Mapping[str, Any], parameter: Tensor, group: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a parameter's state with its layout, and with ``step`` where the optimizer needs it.

    Args:
        group: The parameter's group in its optimizer.
    """
    placed = dict(state)
    placed.update(_match_entries(placed, parameter, group))
    if isinstance(step := placed.get("step"), Tensor) and counts_on_device(group):
        placed["step"] = step.to(get_local_shard(parameter).device)
    return placed


def counts_on_device(group: Mapping[str, Any]) -> bool:
    """Return whether a parameter group keeps its step counts on the device of its parameters."""
    return bool(group.get("fused") or group.get("capturable"))


def match_state_dict(optimizer: Optimizer, state_dict: Any, *, fused_only: bool = False) -> Any:
    """Return a state dict that is laid out for ``optimizer``, which is about to load it.

    The state gets the layout of the parameters, and an option that is a tensor, such as a learning
    rate, gets the device of the optimizer's own. The optimizer's ``load_state_dict`` still chooses
    the devices and dtypes of the state, so offloaded state stays offloaded. A state dict in a
    custom format, or one that does not fit, is returned as it is.

    Args:
        fused_only: Whether to change only the groups that have ``fused=True``.
    """
    if not _has_same_groups(optimizer, state_dict):
        return state_dict
    if fused_only and not any(group.get("fused") for group in state_dict["param_groups"]):
        return state_dict
    states = dict(state_dict["state"])
    groups = []
    for own, saved in zip(optimizer.param_groups, state_dict["param_groups"], strict=True):
        options = saved if fused_only else own | saved
        for key, parameter in zip(saved["params"], own["params"], strict=True):
            if key not in states or (fused_only and not is_fused(options)):
                continue
            if entries := _match_entries(states[key], parameter, options):
                states[key] = states[key] | entries
                if is_fused(options):
                    _install_step_hook()
                    _converted.add(id(parameter))
            elif not (fused_only or _list_matched_entries(states[key], options)):
                if _has_other_layout(states[key], parameter):
                    _warn_of_layout(type(optimizer).__name__)
        if not fused_only:
            saved = {key: _match_device(value, own.get(key)) for key, value in saved.items()}
        groups.append(saved)
    return state_dict | {"state": states, "param_groups": groups}


@functools.cache
def _install_step_hook() -> None:
    register_optimizer_step_pre_hook(_before_step)


def _before_step(optimizer: Optimizer, *_: object) -> None:
    if _converted:  # Dynamo can trace this test, so later compiled steps keep their single graph
        _match_again(optimizer)


@untraced
def _match_again(optimizer: Optimizer) -> None:
    """Follow a script that has changed the layout of its model between a load and the next step."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if id(parameter) in _converted and parameter in optimizer.state:
                _converted.discard(id(parameter))
                state = optimizer.state[parameter]
                state.update(_match_entries(state, parameter, group))


def _has_other_layout(state: Any, parameter: Tensor) -> bool:
    """Return whether a tensor of a parameter's state has its shape, but not its layout."""
    like = get_local_shard(parameter)
    if not isinstance(state, dict) or not _has_strides(like) or like.is_contiguous():
        return False
    tensors = [each for each in map(get_local_shard, state.values()) if type(each) is Tensor]
    dense = [each for each in tensors if _has_strides(each) and each.shape == like.shape]
    return any(each.stride() != compute_strides(like) for each in dense)


@functools.cache
def _warn_of_layout(optimizer: str) -> None:
    logging.getLogger("gradsum.worker").warning(
        "the state that %s has loaded has another memory layout than its parameters. If its "
        "kernels need equal strides, add 'fused': True to its parameter groups",
        optimizer,
    )


def _has_same_groups(optimizer: Optimizer, state_dict: Any) -> bool:
    """Return whether a state dict has torch's format, and the optimizer's number of parameters."""
    if not isinstance(state_dict, dict) or not isinstance(state_dict.get("state"), dict):
        return False
    groups = state_dict.get("param_groups")
    if not isinstance(groups, list) or not all(isinstance(group, dict) for group in groups):
        return False
    saved = [group.get("params") for group in groups]
    if not all(isinstance(keys, list) for keys in saved):
        return False
    return list(map(len, saved)) == [len(group["params"]) for group in optimizer.param_groups]


def _match_device(value: Any, own: Any) -> Any:
    if isinstance(value, Tensor) and isinstance(own, Tensor):
        return value.to(own.device)
    if type(value) is tuple and type(own) is tuple and len(value) == len(own):  # Adam's betas
        return tuple(map(_match_device, value, own, strict=True))
    return value


def _has_strides(tensor: Tensor) -> bool:
    return not is_lazy(tensor) and tensor.layout == torch.strided and not tensor.is_nested

"""Recognizes and reads what FSDP, DTensor and DeepSpeed have sharded, without importing them."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from torch import Tensor
from torch.nn import Module

from gradsum.worker.compat.missing import (
    report_missing_names,
)
from gradsum.worker.compat.modules import get_child_dict, plain_name
from gradsum.worker.compat.stack import Conversion
from gradsum.worker.compat.tensors import tree_leaves

LOCAL_SHARD: Final = "_local_tensor"  # the attribute of a DTensor


def is_fsdp_module(module: object) -> bool:
    """Return whether ``fully_shard`` was called on the module itself."""
    kinds = type(module).__mro__
    return any(k.__name__ == "FSDPModule" and k.__module__.startswith("torch.") for k in kinds)


def is_fsdp_managed(module: Module) -> bool:
    """Return whether either version of FSDP manages the module's parameters."""
    return "_is_fsdp_managed_module" in vars(module)


def is_fsdp_wrapper(module: Module) -> bool:
    """Return whether ``module`` is a ``FullyShardedDataParallel``."""
    return "_fsdp_wrapped_module" in get_child_dict(module)


def is_sharded_by_torch(parameter: Tensor) -> bool:
    """Return whether a parameter is a DTensor, or a part of FSDP's flat parameter."""
    return hasattr(parameter, "placements") or hasattr(parameter, "_fsdp_flattened")


def is_sharded_by_deepspeed(parameter: Tensor) -> bool:
    """Return whether any stage of DeepSpeed's ZeRO manages a parameter."""
    return hasattr(parameter, "ds_id") or hasattr(parameter, "_hp_mapping")


@report_missing_names("torch", "attach() of FSDP2")
def _list_records(owner: Any) -> list[Any]:
    if hasattr(owner, "fsdp_params"):
        return _list_group_records([owner])
    return _list_state_records(owner._get_fsdp_state())


def _list_state_records(state: Any) -> list[Any]:
    return _list_group_records(getattr(state, "_fsdp_param_groups", []))


def _list_group_records(groups: list[Any]) -> list[Any]:
    records = (record for group in groups for record in getattr(group, "fsdp_params", ()))
    return [record for record in records if hasattr(record, "sharded_param")]


def list_shards(owner: Any) -> list[tuple[str, Any]]:
    """Return the named parameters that a module or a parameter group of FSDP2 manages directly.

    The list is empty if this version of torch stores them elsewhere.
    """
    return [
        (plain_name(getattr(record, "_param_fqn", None) or "?"), record.sharded_param)
        for record in _list_records(owner)
    ]


class Part(NamedTuple):
    """The elements of a reduced buffer that FSDP2 casts to ``dtype`` for a parameter's gradient."""

    parameter: Tensor
    start: int
    stop: int
    dtype: Any


def list_parts(owner: Any, buffer: Tensor, conversion: Conversion) -> list[Part]:
    """Return the parts of a reduced buffer, or nothing if they are unknown or not contiguous."""
    records = conversion.records
    if records is None:
        records = tuple(each for each in _list_records(owner) if each.sharded_param.requires_grad)
    parts, start = [], 0
    for record, dtype in itertools.zip_longest(records, conversion.dtypes):
        parameter = record.sharded_param
        shape = getattr(record, "sharded_size", parameter.shape)
        padded = getattr(record, "padded_sharded_param_size", shape)
        if shape.numel() and shape[1:] != padded[1:]:
            return []
        parts.append(Part(parameter, start, start + shape.numel(), dtype or buffer.dtype))
        start += padded.numel()
    return parts if start == buffer.numel() else []


class _FinalCalls(list[Callable[[], None]]):
    """Takes the place of the event of an offloaded gradient, for which FSDP2 waits last."""

    def synchronize(self) -> None:
        for call in self:
            call()


def call_when_final(owner: Any, call: Callable[[], None]) -> None:
    """Have FSDP2 run ``call`` once it has reduced all gradients of the owner's whole model.

    FSDP2 may skip that in a backward pass, or lack the names that it takes.
    """
    with contextlib.suppress(AttributeError, IndexError):
        module = owner.modules[0] if hasattr(owner, "fsdp_params") else owner
        states = module._get_fsdp_state()._state_ctx.all_states
        last = next(filter(None, map(_list_state_records, reversed(states))), [])[-1]
        if last.grad_offload_event is None:
            last.grad_offload_event = _FinalCalls()
        if isinstance(calls := last.grad_offload_event, _FinalCalls) and call not in calls:
            calls.append(call)


def get_local_shard(tensor: Tensor) -> Tensor:
    """Return this rank's shard of a DTensor, outside of autograd, or else ``tensor``."""
    return getattr(tensor, LOCAL_SHARD, tensor)


@report_missing_names("torch")
def shard_like(local: Tensor, like: Any) -> Any:
    """Return ``local`` as a DTensor if ``like`` is one, without moving it to the mesh's device."""
    if not hasattr(like, "device_mesh"):
        return local
    return type(like)(local, like._spec, requires_grad=False)


@report_missing_names("torch")
def upgrade_meshes(saved: Any) -> None:
    """Give the meshes of unpickled DTensors the attributes that torch has added since the save."""
    for leaf in tree_leaves(saved):
        if isinstance(leaf, Tensor) and hasattr(leaf, "device_mesh"):
            _upgrade_mesh(leaf.device_mesh)


def _upgrade_mesh(mesh: Any) -> None:
    new = type(mesh)(mesh.device_type, [0], _init_backend=False, _rank=0)
    root = mesh._root_mesh or mesh
    for each in (mesh, root, *root._flatten_mapping.values()):
        for name, default in vars(new).items():
            vars(each).setdefault(name, default)
        each._hash = None  # the process that saved it hashed strings differently

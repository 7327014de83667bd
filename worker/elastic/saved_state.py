"""The state dict of a ``State``, for ``torch.save`` and for torch.distributed.checkpoint (DCP).

Modules and optimizers are stored under their names. Everything else, and whatever differs between
ranks (buffers, random number generators), is in gradsum's entry (saved_state.py).
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from gradsum.errors import UsageError
from gradsum.worker.compat.fsdp import upgrade_meshes
from gradsum.worker.compat.optimizers import create_optimizer_state
from gradsum.worker.compat.tensors import tree_map_only
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.optimizer_wrappers import (
    find_inner_optimizers,
    parameters_of,
    unwrap_optimizer,
)
from gradsum.worker.steps.parts import Parts, find_zero_shard, has_dtensors
from gradsum.worker.steps.state_entry import adopt_site_state, prepare_dcp_loading
from gradsum.worker.tensors.layouts import match_state_dict
from gradsum.worker.tensors.saved_state import KEY, SHARED, SavedState, pack_entry, unpack_entry

SHARD_HINT = (
    "load each rank's own file; to change the number of ranks, use torch.distributed.checkpoint"
)


def save_parts(
    named: dict[str, Any],
    rank: int,
    *,
    mid_epoch: bool,
    originals: Sequence[str] = (),
    notes: dict[str, Any] | None = None,
) -> dict[str, Any]:
    """Return a checkpoint of a State's parts.

    Args:
        mid_epoch: Whether a data loader is being iterated.
        originals: The paths of the plain values that loading fills in place (plain_values.py).
        notes: Further items of the State's entry, which ``read_entry`` returns.
    """
    prepare_dcp_loading()
    parts, saved, values, buffers, wrappers = Parts(named), {}, {}, {}, {}
    for name, part in parts.items():
        if name in parts.modules:
            saved[name] = part.state_dict()
            buffers[name] = {
                key: buffer.cpu()
                for key, buffer in part.named_buffers()
                if key in saved[name] and type(buffer) is torch.Tensor
            }
        elif name in parts.optimizers:
            saved[name] = _save_optimizer(part)
            if find_inner_optimizers(unwrap_optimizer(part)):  # may nest their residuals or shards
                wrappers[name] = saved[name]["rest"]
        elif isinstance(part, torch.Tensor):  # may be a loss, which deepcopy refuses
            values[name] = part.detach().to("cpu", copy=True)
        else:
            values[name] = copy.deepcopy(parts.save_part(name))
    local = {"values": values, "buffers": buffers, **parts.save_process_state()}
    local |= {"mid_epoch": mid_epoch, "wrappers": wrappers, "shards": _locate_shards(parts)}
    shared = {"names": sorted(parts), "values": values}
    if originals:
        local["originals"] = shared["originals"] = list(originals)
    local |= notes or {}
    shared |= notes or {}
    return saved | {KEY: pack_entry(SavedState(shared, local), rank)}


def load_parts(
    named: dict[str, Any], saved: dict[str, Any], rank: int, node: Node | None = None
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Load a checkpoint into a State's components; return its plain values and per-rank state."""
    upgrade_meshes(saved)  # the script may have loaded it with torch.load
    parts = Parts(named)
    shared, local = unpack_entry(saved.get(KEY, {}), rank)
    if shared.get("names") != sorted(parts):
        raise UsageError(
            f"State has {', '.join(parts)}, but the checkpoint has "
            f"{', '.join(shared.get('names', ())) or 'no State'}",
            hint="load the result of state.state_dict() into a State with the same parts",
        )
    if not local:
        _require_same_shards(parts, saved[KEY])
    values = copy.deepcopy((local or shared)["values"])
    for name, module in parts.modules.items():  # first: an optimizer may restore a rank's weights
        weights = copy.copy(saved[name])  # keeps the version metadata
        weights.update(local["buffers"][name] if local else {})
        module.load_state_dict(weights)
    for name, part in parts.items():
        if name in parts.optimizers:
            rest = local.get("wrappers", {}).get(name, saved[name]["rest"])
            state = saved[name] | {"rest": rest}
            if node is not None and KEY in state:
                state[KEY] = adopt_site_state(state[KEY], node)
            _load_optimizer(part, state)
        elif name not in parts.plain and name in values:
            part.load_state_dict(values.pop(name))
    parts.load_process_state(local)
    return values, local


def read_entry(saved: dict[str, Any], rank: int) -> dict[str, Any]:
    """Return this rank's items of a checkpoint, or else the shared ones. Old files lack some."""
    shared, local = unpack_entry(saved[KEY], rank)
    return local or shared


def _locate_shards(parts: Parts) -> list[int]:
    """Return this rank's mesh coordinate for each sharded dimension of the modules' parameters."""
    modules: list[Any] = list(parts.modules.values())
    return [
        parameter.device_mesh.get_coordinate()[dim]
        for module in modules
        for parameter in module.parameters()
        for dim, placement in enumerate(getattr(parameter, "placements", ()))
        if not placement.is_replicate()
    ]


def _require_same_shards(parts: Parts, entry: dict[str, Any]) -> None:
    """Raise UsageError if the checkpoint was saved by a rank with different model shards."""
    own = _locate_shards(parts)
    for key, (state,) in entry.items():
        if key != SHARED and state.get("shards", own) != own:
            raise UsageError(
                f"the checkpoint holds the shards of {key}, which are not this rank's",
                hint=SHARD_HINT,
            )


def _save_optimizer(optimizer: Optimizer) -> dict[str, Any]:
    """Return an optimizer's state dict, with the same keys before and after its first step.

    torch.distributed.checkpoint loads only keys that already exist in the target. Sharded state
    stays visible to it, so that it can reshard.
    """
    if (shard := find_zero_shard(optimizer)) is not None:
        return _save_zero(unwrap_optimizer(optimizer), shard)
    parameters = list(parameters_of(optimizer))
    sharded = has_dtensors(optimizer)
    rest, fresh = dict(optimizer.state_dict()), {}
    saved = {KEY: rest.pop(KEY)} if KEY in rest else {}
    if "state" in rest and rest["state"].keys() <= set(range(len(parameters))):
        states, rest["state"] = rest["state"], {}
        fresh = _create_missing_state(optimizer) if sharded else {}
        states = states | fresh
        by_key = {str(index): states.get(index, {}) for index in range(len(parameters))}
        saved["state"] = (
            by_key if sharded else {i: (_to_cpu(state),) for i, state in by_key.items()}
        )
    return saved | {"rest": (rest,), "fresh": tuple(fresh)}


def _save_zero(optimizer: Optimizer, shard: Optimizer) -> dict[str, Any]:
    """Return this rank's ZeRO state by global parameter index, so that DCP can reshard it."""
    rest = Optimizer.state_dict(optimizer)  # ZeRO's own needs a consolidation
    rest = {**rest, "state": {}}
    saved = {KEY: rest.pop(KEY)} if KEY in rest else {}
    owned = _index_shard(optimizer, shard)
    saved["state"] = {index: (_to_cpu(shard.state.get(p, {})),) for index, p in owned.items()}
    return saved | {"rest": (rest,), "fresh": ()}


def _index_shard(optimizer: Optimizer, shard: Optimizer) -> dict[str, torch.Tensor]:
    owned = set(parameters_of(shard))
    return {str(index): p for index, p in enumerate(parameters_of(optimizer)) if p in owned}


def _create_missing_state(optimizer: Optimizer) -> dict[int, Any]:
    """Return placeholder state for trainable parameters without any, by index.

    A copy of the optimizer steps on zero tensors, so that neither state nor weights change.
    """
    parameters = list(parameters_of(optimizer))
    missing = [p for p in parameters if p.requires_grad and not optimizer.state.get(p)]
    zeros = {p: torch.nn.Parameter(torch.zeros_like(p)) for p in missing}
    if not zeros:
        return {}
    probe = copy.copy(unwrap_optimizer(optimizer))
    probe.state = defaultdict(dict)
    probe.param_groups = [
        group | {"params": [zeros[p] for p in group["params"] if p in zeros]}
        for group in optimizer.param_groups
    ]
    create_optimizer_state(probe)
    return {index: probe.state[zeros[p]] for index, p in enumerate(parameters) if p in zeros}


def _load_optimizer(optimizer: Optimizer, saved: dict[str, Any]) -> None:
    if (shard := find_zero_shard(optimizer)) is not None:
        if _index_shard(optimizer, shard).keys() - saved["state"].keys():
            raise UsageError(
                "the checkpoint is missing this rank's shard of the ZeroRedundancyOptimizer",
                hint=SHARD_HINT,
            )
        shard.state.clear()
    state_dict = dict(saved["rest"][0])
    if "state" in saved:
        states = {int(i): s[0] if isinstance(s, tuple) else s for i, s in saved["state"].items()}
        state_dict["state"] = {i: s for i, s in states.items() if s and i not in saved["fresh"]}
    state_dict = copy.deepcopy(state_dict)  # else steps would update the checkpoint in place
    state_dict = match_state_dict(optimizer, state_dict)
    optimizer.load_state_dict(state_dict | {KEY: saved[KEY]} if KEY in saved else state_dict)
    if shard is not None:
        optimizer.state.clear()  # ZeRO has kept a second copy, which it never reads


def _to_cpu(state: Any) -> Any:
    return tree_map_only(torch.Tensor, torch.Tensor.cpu, state)

"""Describes a rank's part of a split model, and gathers the state dict of the whole model."""

from __future__ import annotations

import copy
import json
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple, cast

import torch
from torch.nn import Module, Parameter
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.modules import (
    COMPILED_CHILD,
    get_child_dict,
    plain_name,
    record_module_versions,
)
from gradsum.worker.data_parallel.ddp.byteps_ddp import Parallel
from gradsum.worker.elastic.checkpoint.lora_layout import interleave_columns, is_lora_b
from gradsum.worker.exchange import open_exchange
from gradsum.worker.exchange.group import Group
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.split_state import SPLIT_KEY, is_partial
from gradsum.worker.steps.tracker import parameters_of
from gradsum.worker.steps.weights import to_local
from gradsum.worker.tensors.anchors import Anchored
from gradsum.worker.tensors.foreign import is_blank, is_foreign
from gradsum.worker.tensors.holders import Holders, find_holders, get_holders
from gradsum.worker.tensors.wire_bytes import dtype_name

_DENSE = (torch.Tensor, Parameter)
Rows = tuple[int, int, int]
"""The start, stop and total of a slice along dimension 0."""


class Entry(NamedTuple):
    """A value of a model's state dict. Tied weights are one entry with several names.

    For a ``dtensor``, the value is its local shard, and this rank is its only holder.
    """

    names: list[str]
    value: Any
    holders: Holders | None
    dtensor: Any = None

    @property
    def rows(self) -> Rows | None:
        """The rows that this rank has, or None for a whole tensor."""
        return self.holders.rows if self.holders else None

    @property
    def full_shape(self) -> tuple[int, ...]:
        """The shape in the unsplit model."""
        return get_full_shape(self.value.shape, self.rows)

    def is_held_by(self, rank: int) -> bool:
        """Return whether ``rank`` has data, rather than a placeholder or an empty slice."""
        if is_foreign(self.value) or (self.rows and self.rows[0] == self.rows[1]):
            return False
        return self.holders is None or rank in self.holders.ranks


def get_full_shape(shape: Sequence[int], rows: Rows | None) -> tuple[int, ...]:
    """Return the shape of the tensor that a slice belongs to."""
    return (rows[2], *shape[1:]) if rows else tuple(shape)


def find_missing_row(ranges: Iterable[Sequence[int]], total: int) -> int | None:
    """Return the first of ``total`` rows that is in none of the ranges."""
    end = 0
    for start, stop, *_ in sorted(map(tuple, ranges)):
        if start <= end:
            end = max(end, stop)
    return end if end < total else None


def unwrap_model(model: Module) -> Module:
    """Return the model inside DistributedDataParallel and torch.compile."""
    if isinstance(model, DistributedDataParallel | Parallel):
        return unwrap_model(model.module)
    inner = get_child_dict(model).get(COMPILED_CHILD)
    return model if inner is None else unwrap_model(inner)


def list_entries(model: Module, node: Node | None = None) -> list[Entry]:
    """Return this rank's parameters, persistent buffers and extra state, in state dict order.

    DTensors are supported only in a ``node``, whose ranks hold all of their shards.
    """
    entries: dict[int | str, Entry] = {}
    for name, value in unwrap_model(model).state_dict(keep_vars=True).items():
        is_tensor = isinstance(value, torch.Tensor)
        if hasattr(value, "placements"):
            entry = _describe_shard(plain_name(name), value, node)
        else:
            entry = Entry([], value, get_holders(value) if is_tensor else None)
        entries.setdefault(id(value) if is_tensor else name, entry).names.append(plain_name(name))
    return list(entries.values())


def _describe_shard(name: str, dtensor: Any, node: Node | None) -> Entry:
    """Return the entry of a DTensor that is replicated, or cut into rows as FSDP2 does."""
    hint = "use torch.distributed.checkpoint"
    if node is None:
        raise UsageError(f"{name!r} is a DTensor", tensor=name, hint=hint)
    cuts = [
        (dim, place) for dim, place in enumerate(dtensor.placements) if not place.is_replicate()
    ]
    local, rows = to_local(dtensor), None
    if len(cuts) > 1 or any(type(p).__name__ != "Shard" or p.dim for _, p in cuts):
        raise UsageError(
            f"{name!r} is a DTensor with placements {list(dtensor.placements)}, but only one "
            "Shard(0) is supported",
            tensor=name,
            hint=f"{hint}, or save gradsum.State.state_dict() on each rank",
        )
    for dim, _ in cuts:
        mesh, total = dtensor.device_mesh, dtensor.shape[0]
        start = min(-(-total // mesh.size(dim)) * mesh.get_coordinate()[dim], total)
        rows = start, start + len(local), total
    return Entry([], local, Holders(name, (node.rank,), 1, rows), dtensor)


def list_unrecorded(entries: Iterable[Entry]) -> list[str]:
    """Return the names of tensors without holders and values, as in a cut model's average."""

    def lacks_values(value: Any) -> bool:
        # A write through an alias, such as ``.data``, leaves the tensor's class as it is.
        return is_foreign(value) or (type(value) in _DENSE and is_blank(value))

    return [entry.names[0] for entry in entries if not entry.holders and lacks_values(entry.value)]


def infer_holders(group: Group, entries: list[Entry], what: str) -> list[Entry]:
    """Return the entries, with holders for any that a rank has as foreign. All ranks call it."""
    lacking = list(map(set, group.all_gather_object(list_unrecorded(entries), what)))

    def complete(entry: Entry) -> Entry:
        name = entry.names[0]
        ranks = tuple(r for r, own in zip(group.ranks, lacking, strict=True) if name not in own)
        is_split = 0 < len(ranks) < group.size
        return entry._replace(holders=Holders(name, ranks, 1)) if is_split else entry

    return list(map(complete, entries))


def list_hosted_tables(model: Module) -> list[tuple[str, Any]]:
    """Return the hosted tables of a model, with the prefix of their keys in its state dict."""
    named = unwrap_model(model).named_modules(remove_duplicate=False)
    return [(plain_name(n and f"{n}."), m) for n, m in named if isinstance(m, Anchored)]


def gather_state_dict(client: Client | None, model: Module, rank0_only: bool) -> dict[str, Any]:
    """Return a CPU copy of the unsplit model's state dict; see ``gradsum.full_state_dict``."""
    rank, group, what = 0, None, "full_state_dict()"
    if client is not None:
        client.apply_delayed_steps()
        rank = client.session.rank
    entries = list_entries(model)
    keep = rank == 0 or not rank0_only
    if client is not None:
        is_split = any(e.holders for e in entries) or bool(
            client.split and list_unrecorded(entries)
        )
        if any(client.session.gather(what, is_split).values()):
            group = open_exchange(client).group()
            entries = infer_holders(group, entries, what)
    result = _gather_split(group, rank, entries, keep, what)
    if not keep:
        return {}
    for names, value, holders, _ in entries:
        if holders is None and not is_foreign(value):
            is_tensor = isinstance(value, torch.Tensor)
            copied = value.detach().to("cpu", copy=True) if is_tensor else value
            result |= dict.fromkeys(names, copied)
        elif names[0] not in result:
            raise _describe_gap(repr(names[0]))
    own = dict.fromkeys(name for entry in entries for name in entry.names)
    ordered: Any = OrderedDict((name, result[name]) for name in own | result)
    weights: dict[Module, torch.Tensor] = {}
    for prefix, table in list_hosted_tables(model):
        del ordered[f"{prefix}anchor"], ordered[f"{prefix}version"]
        if table not in weights:
            weights[table] = table.fetch_weight().to(table.anchor.dtype)
        ordered[f"{prefix}weight"] = weights[table]
    record_module_versions(ordered, unwrap_model(model))
    return cast("dict[str, Any]", ordered)


def gather_in_place(client: Client, checkpoint: dict[str, Any]) -> None:
    """Replace, on rank 0, the split tensors in nested dicts by whole ones. All ranks call it."""

    def walk(node: Any, path: list[str]) -> Iterator[tuple[str, torch.Tensor]]:
        for key, child in node.items() if isinstance(node, dict) else ():
            if isinstance(key, str) and isinstance(child, torch.Tensor):
                yield json.dumps([*path, key]), child
            elif isinstance(key, str):
                yield from walk(child, [*path, key])

    rank, tensors = client.session.rank, dict(walk(checkpoint, []))
    records = zip(tensors.items(), find_holders(tensors.values()), strict=True)
    entries = [Entry([name], value, holders) for (name, value), holders in records if holders]
    group = open_exchange(client).group()
    gathered = _gather_split(group, rank, entries, rank == 0, "saving a checkpoint")
    for name, whole in gathered.items() if rank == 0 else ():
        *path, key = json.loads(name)
        node = checkpoint
        for part in path:
            node[part] = copy.copy(node.get(part, {}))  # the script may still use the original
            node = node[part]
        node[key] = interleave_columns(whole) if is_lora_b(key) and whole.dim() == 3 else whole


def gather_optimizer_state(
    client: Client, optimizer: Optimizer, state_dict: dict[str, Any]
) -> dict[str, Any]:
    """Return, on rank 0, an optimizer's state dict with the rows of all ranks. All ranks call it.

    Otherwise, and unless all split state consists of rows, return ``state_dict``, which loads only
    on its own rank.
    """
    rank, what = client.session.rank, "saving the optimizer"
    parameters = list(parameters_of(optimizer))
    states = {key: dict(state) for key, state in state_dict.get("state", {}).items()}
    entries, is_by_row = [], True
    for index, holders in enumerate(find_holders(parameters)):
        if holders is not None and is_partial(holders):
            tensors = {k: v for k, v in states.get(index, {}).items() if getattr(v, "ndim", 0)}
            shapes = {v.shape for v in tensors.values()}
            is_by_row &= bool(holders.rows) and shapes <= {parameters[index].shape}
            entries += [Entry([f"{index}.{key}"], v, holders) for key, v in tensors.items()]
    flags = client.session.gather(what, (is_by_row, SPLIT_KEY in state_dict)).values()
    if not all(flag[0] for flag in flags) or not any(flag[1] for flag in flags):
        return state_dict
    gathered = _gather_split(open_exchange(client).group(), rank, entries, rank == 0, what)
    if rank:
        return state_dict
    for name, value in gathered.items():
        position, _, key = name.partition(".")
        states.setdefault(int(position), {})[key] = value
    return {key: value for key, value in state_dict.items() if key != SPLIT_KEY} | {"state": states}


def _gather_split(
    group: Group | None, rank: int, entries: list[Entry], keep: bool, what: str
) -> dict[str, Any]:
    """Return the whole tensors of all ranks' entries with holders, or None unless ``keep``."""
    own = {entry.names[0]: entry.value for entry in entries}
    offers = [
        (e.names, e.rows, e.full_shape, dtype_name(e.value.dtype))
        for e in entries
        if e.holders and e.is_held_by(rank)
    ]
    by_rank = {rank: offers}
    if group is not None:
        by_rank = dict(zip(group.ranks, group.all_gather_object(offers, what), strict=True))
    sources: dict[tuple[Any, ...], dict[Rows | None, int]] = {}
    for source, offered in by_rank.items():
        for names, rows, shape, dtype in offered:
            sources.setdefault((tuple(names), shape, dtype), {}).setdefault(rows, source)

    result: dict[str, Any] = {}
    for (names, shape, dtype), slices in sources.items():
        ranges = [rows for rows in slices if rows]
        if ranges and (row := find_missing_row(ranges, shape[0])) is not None:
            raise _describe_gap(f"row {row} of {names[0]!r}")
        full = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
        for rows, source in slices.items():
            part = full[rows[0] : rows[1]] if rows else full
            if source == rank:
                part.copy_(own[names[0]].detach())
            if group is not None:
                group.broadcast(part.view(-1).view(torch.uint8), source, what)
        if keep and ranges and is_lora_b(names[0]):
            full = interleave_columns(full)
        result |= dict.fromkeys(names, full if keep else None)
    return result


def _describe_gap(what: str) -> MismatchError:
    return MismatchError(
        f"no rank holds {what}",
        hint="call full_state_dict() on all ranks, before shutdown(). A copy of a model, such as a "
        "moving average, does not follow Pipeline.rebalance(): pass adapt=() to Pipeline",
    )

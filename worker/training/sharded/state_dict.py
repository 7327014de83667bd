"""Describes a rank's part of a split model, and gathers the state dict of the whole model."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, cast

import torch
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.exchange import open_exchange
from gradsum.worker.tensors.anchors import Anchored
from gradsum.worker.tensors.holders import Holders, get_holders
from gradsum.worker.tensors.parameter_names import plain_name
from gradsum.worker.tensors.wire_bytes import dtype_name
from gradsum.worker.training.ddp.byteps_ddp import Parallel

Rows = tuple[int, int, int]
"""The start, stop and total of a slice along dimension 0."""


class Entry(NamedTuple):
    """A value of a model's state dict. Tied weights are one entry with several names."""

    names: list[str]
    value: Any
    holders: Holders | None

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
        if self.rows and self.rows[0] == self.rows[1]:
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
    inner = model._modules.get("_orig_mod")
    return model if inner is None else unwrap_model(inner)


def list_entries(model: Module) -> list[Entry]:
    """Return this rank's parameters, persistent buffers and extra state, in state dict order."""
    entries: dict[int | str, Entry] = {}
    for name, value in unwrap_model(model).state_dict(keep_vars=True).items():
        if hasattr(value, "placements"):
            raise UsageError(
                f"{name!r} is a DTensor", tensor=name, hint="use torch.distributed.checkpoint"
            )
        is_tensor = isinstance(value, torch.Tensor)
        entry = Entry([], value, get_holders(value) if is_tensor else None)
        entries.setdefault(id(value) if is_tensor else name, entry).names.append(plain_name(name))
    return list(entries.values())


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
        is_split = any(entry.holders for entry in entries)
        if any(client.session.gather(what, is_split).values()):
            group = open_exchange(client).group()
    own = {name: entry.value for entry in entries for name in entry.names}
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
        result |= dict.fromkeys(names, full if keep else None)
    if not keep:
        return {}
    for names, value, holders in entries:
        if holders is None:
            is_tensor = isinstance(value, torch.Tensor)
            copied = value.detach().to("cpu", copy=True) if is_tensor else value
            result |= dict.fromkeys(names, copied)
        elif names[0] not in result:
            raise _describe_gap(repr(names[0]))
    ordered: Any = OrderedDict((name, result[name]) for name in own | result)
    weights: dict[Module, torch.Tensor] = {}
    for prefix, table in list_hosted_tables(model):
        del ordered[f"{prefix}anchor"], ordered[f"{prefix}version"]
        if table not in weights:
            weights[table] = table.fetch_weight().to(table.anchor.dtype)
        ordered[f"{prefix}weight"] = weights[table]
    ordered._metadata = {
        plain_name(f"{name}.")[:-1]: {"version": module._version}
        for name, module in unwrap_model(model).named_modules()
    }
    return cast("dict[str, Any]", ordered)


def _describe_gap(what: str) -> MismatchError:
    return MismatchError(
        f"no rank holds {what}", hint="call full_state_dict() on all ranks, before shutdown()"
    )

"""Saves and loads optimizer state by parameter name, so that it can be split differently.

Each slice of a parameter has a record with its hyperparameters and with values such as ``step``.
State of the parameter's shape is stored like the parameter, by rows.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.optim import Optimizer

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.compat.fsdp import shard_like
from gradsum.worker.compat.optimizers import INNER_SCHEDULERS, LAST_RATES
from gradsum.worker.compat.tensors import tree_leaves, tree_map_only
from gradsum.worker.elastic.checkpoint.lora_layout import is_lora_b
from gradsum.worker.elastic.checkpoint.state_dict import Entry
from gradsum.worker.elastic.checkpoint.storage import Item, Key, Reader, is_dense
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.optimizer_wrappers import find_inner_optimizers, unwrap_optimizer
from gradsum.worker.steps.split_state import SPLIT_KEY
from gradsum.worker.steps.state_entry import select_site_state
from gradsum.worker.steps.tracker import parameters_of
from gradsum.worker.steps.weights import to_local
from gradsum.worker.tensors.layouts import match_state_dict
from gradsum.worker.tensors.saved_state import KEY, SHARED, rank_key, unpack_entry


class NamedOptimizer:
    """An optimizer with the state dict entries of its parameters, which are given by ``id``."""

    def __init__(self, name: str, optimizer: Optimizer, entries: Mapping[int, Entry]) -> None:
        self.name, self.optimizer = name, optimizer
        outer = unwrap_optimizer(optimizer)
        self._kind = type(outer).__name__
        if any(inner.state is not outer.state for inner in find_inner_optimizers(outer)):
            raise UsageError(
                f"{name!r} is a {self._kind}, whose state is not stored by parameter",
                hint="pass its inner optimizers by keyword, or save a gradsum.State on each rank",
            )
        if any(id(parameter) not in entries for parameter in parameters_of(optimizer)):
            raise UsageError(
                f"{name!r} has parameters that are not in the model",
                hint="pass the modules that own them as keyword arguments",
            )
        self._groups = [[entries[id(p)] for p in g["params"]] for g in optimizer.param_groups]
        self._order = [entry.names[0] for group in self._groups for entry in group]
        self._entries = entries

    def list_items(self, rank: int, root: int, writes: Callable[[Entry], bool]) -> Iterator[Item]:
        """Yield the items that ``rank`` writes."""
        rest = dict(self.optimizer.state_dict())
        states, groups = rest.pop("state"), rest.pop("param_groups")
        rest.pop(SPLIT_KEY, None)
        for key, state in rest.pop(KEY, {}).items():
            if key == rank_key(rank) or (key == SHARED and rank == root):
                yield Item([(self.name, KEY, key)], state)
        options = [_get_options(group) for group in groups]
        yield Item([(self.name, "options", rank_key(rank))], (options, rest, self._order))
        for group, entries in zip(groups, self._groups, strict=True):
            for index, entry in zip(group["params"], entries, strict=True):
                if writes(entry):
                    yield from self._list_state(entry, dict(states.get(index, {})), group)

    def _list_state(
        self, entry: Entry, state: dict[str, Any], group: dict[str, Any]
    ) -> Iterator[Item]:
        for field, value in state.items():
            if hasattr(value, "placements"):
                state[field] = self._get_local_state(entry, field, value)
        fields = sorted(k for k, v in state.items() if is_dense(v) and v.shape == entry.value.shape)
        for field in fields:
            keys: list[Key] = [(self.name, "state", name, field) for name in entry.names]
            yield Item(keys, state.pop(field), entry.rows)
        span = "{}:{}".format(*_get_range(entry))
        record = {
            "kind": self._kind,
            "options": _get_options(group),
            "fields": fields,
            "values": state,
        }
        yield Item([(self.name, "records", name, span) for name in entry.names], record)

    def _get_local_state(self, entry: Entry, field: str, value: Any) -> torch.Tensor:
        """Return the local shard of state that is a DTensor like its parameter."""
        like = entry.dtensor
        if like is None or (value.shape, value.placements) != (like.shape, like.placements):
            raise UsageError(
                f"the {self._kind} state {field!r} of {entry.names[0]!r} is a DTensor with another "
                "shape or placement than its parameter",
                hint="use torch.distributed.checkpoint, or save gradsum.State.state_dict() on each "
                "rank",
            )
        return to_local(value)

    def prepare_load(
        self, reader: Reader, rank: int, source: int, exact: bool, node: Node | None = None
    ) -> Callable[[], None]:
        """Verify that the checkpoint fits, and return a function that loads it.

        Args:
            reader: The checkpoint.
            rank: This rank.
            source: The saved rank whose hyperparameters apply to empty groups.
            exact: Whether to restore per-rank state, such as residuals.
            node: This rank's node, if another one may have saved the checkpoint.
        """
        spans = defaultdict(list)
        for key in reader.keys:
            if key[:2] == (self.name, "records"):
                spans[key[2]].append(key)
        defaults, rest, order = reader.read((self.name, "options", rank_key(source)))
        if len(defaults) > len(self._groups):
            held = {entry.names[0] for entry in self._entries.values() if entry.is_held_by(rank)}
            if dropped := sorted(held.intersection(order).difference(self._order)):
                raise MismatchError(
                    f"{self.name!r} had more parameter groups when it was saved, so it would no "
                    f"longer train {dropped[0]!r} and {len(dropped) - 1} other parameters",
                    hint="call add_param_group before loading, or load the model without the "
                    "optimizer",
                )
        keys = [(self.name, KEY, SHARED)]
        if exact and order == self._order:
            keys.append((self.name, KEY, rank_key(rank)))
        if own := {key[2]: reader.read(key) for key in keys if key in reader.keys}:
            rest[KEY] = own
            if node is not None and not exact and order == self._order:
                key = (self.name, KEY, rank_key(source + node.local_rank))
                if key in reader.keys:
                    own[rank_key(rank)] = (select_site_state(reader.read(key)[0]),)
        if order != self._order and any(
            "indices" in s for s in unpack_entry(own, rank)[0].values()
        ):
            raise MismatchError(
                f"{self.name!r} was saved with local steps and with other parameter positions",
                hint="give the optimizer the same parameters in the same order",
            )
        groups, loads, count = [], [], 0
        for position, entries in enumerate(self._groups):
            options = {}
            for index, entry in enumerate(entries, count):
                if entry.is_held_by(rank):
                    name = next((n for n in entry.names if n in spans), entry.names[0])
                    record = self._read_record(reader, entry, spans[name])
                    loads.append((index, name, entry, record))
                    options[name] = record["options"]
            default = defaults[position] if position < len(defaults) else {}
            first, chosen = next(iter(options.items()), ("", default))
            if others := [name for name in options if not _is_equal(options[name], chosen)]:
                raise MismatchError(
                    f"{first!r} and {others[0]!r} are in one parameter group of {self.name!r}, "
                    "but have different hyperparameters in the checkpoint",
                    hint="create the same parameter groups as in the run that saved it",
                )
            indices = list(range(count, count + len(entries)))
            groups.append(self.optimizer.param_groups[position] | chosen | {"params": indices})
            count += len(entries)

        def load() -> None:
            states = {
                index: record["values"]
                | {
                    f: _read_state(reader, (self.name, "state", name, f), entry)
                    for f in record["fields"]
                }
                for index, name, entry, record in loads
                if record["values"] or record["fields"]
            }
            state_dict = rest | {"state": states, "param_groups": groups}
            self.optimizer.load_state_dict(match_state_dict(self.optimizer, state_dict))

        return load

    def _read_record(self, reader: Reader, entry: Entry, keys: list[Key]) -> dict[str, Any]:
        """Return the record that applies to all of the entry's rows."""
        name, (start, stop) = entry.names[0], _get_range(entry)
        ranges = {tuple(map(int, key[3].split(":"))): key for key in keys}
        records: list[dict[str, Any]] = [
            reader.read(key) for (low, high), key in ranges.items() if low < stop and start < high
        ]
        if not records and is_lora_b(name):  # it was saved in its other layout
            records = [reader.read(key) for key in keys]
        hint = "load the model without the optimizer"
        if not records:
            raise MismatchError(f"{self.name!r} of the checkpoint lacks {name!r}", hint=hint)
        first = records[0]
        if first["kind"] != self._kind:
            raise MismatchError(
                f"{self.name!r} is {self._kind} here, but {first['kind']} in the checkpoint",
                hint=hint,
            )
        if (start, stop) not in ranges:
            leaves = tree_leaves(first["values"])
            has_arrays = any(isinstance(v, torch.Tensor) and v.ndim for v in leaves)
            if has_arrays or not all(_is_equal(first, record) for record in records):
                raise MismatchError(
                    f"the {first['kind']} state of {name!r} ({', '.join(first['values'])}) is "
                    "specific to the saved slices and cannot be split differently",
                    hint=f"use the same number of ranks, or {hint}",
                )
        return first


def adapt_scheduler_state(
    scheduler: Any, state: dict[str, Any], is_own: bool = False
) -> dict[str, Any]:
    """Fit another rank's scheduler state to the parameter groups of this rank's loaded optimizer.

    The groups of pipeline stages may differ, for example with layer-wise learning rates. This
    rank's own state (``is_own``) fits already, unless the pipeline was rebalanced.
    """
    groups, own, state = scheduler.optimizer.param_groups, scheduler.state_dict(), dict(state)
    rates = {
        key: [group[option] for group in groups]
        for key, option in (("base_lrs", "initial_lr"), (LAST_RATES, "lr"))
        if key in state and all(option in group for group in groups)
    }
    if not all(_is_equal(state[key], rates[key]) for key in rates):
        per_group = {"lr_lambdas", "min_lrs", "max_lrs", "base_momentums", "max_momentums"}
        state |= copy.deepcopy(rates) | {key: own[key] for key in per_group & own.keys()}
    elif is_own:
        return state
    if INNER_SCHEDULERS in state:
        inner = getattr(scheduler, INNER_SCHEDULERS)
        saved = state[INNER_SCHEDULERS]  # the script may have had more or fewer when it saved
        state[INNER_SCHEDULERS] = list(map(adapt_scheduler_state, inner, saved, strict=False))
    return state


def _read_state(reader: Reader, key: Key, entry: Entry) -> Any:
    """Return this rank's rows of state that has its parameter's shape, sharded like that."""
    state = reader.read_entry(key, entry.full_shape, entry.rows)
    return state if entry.dtensor is None else shard_like(state.to(entry.value), entry.dtensor)


def _get_options(group: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in group.items() if key not in ("params", "param_names")}


def _get_range(entry: Entry) -> tuple[int, int]:
    return entry.rows[:2] if entry.rows else (0, max((*entry.value.shape[:1], 1)))


def _is_equal(first: Any, second: Any) -> bool:
    plain = tree_map_only(torch.Tensor, torch.Tensor.tolist, [first, second])
    return bool(plain[0] == plain[1])

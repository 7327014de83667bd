"""Keeps one rank's part of a split model's state from being mistaken for another's.

Slices of different ranks have equal names and shapes, so state dicts record which ones they hold.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Mapping
from itertools import zip_longest
from typing import Any, Final, NamedTuple

import torch
from torch.nn import Module
from torch.optim import Optimizer

from gradsum.errors import UsageError
from gradsum.worker.compat.modules import get_buffer_dict, get_parameter_dict
from gradsum.worker.steps.optimizer_wrappers import parameters_of
from gradsum.worker.tensors.foreign import is_foreign
from gradsum.worker.tensors.holders import Holders, any_split, find_holders

SPLIT_KEY: Final = "gradsum_split"
SPLIT_HINT: Final = "use gradsum.save_checkpoint() and gradsum.load_checkpoint()"

split_modules: Final[weakref.WeakSet[Module]] = weakref.WeakSet()
"""The modules that directly own a split tensor."""


def is_partial(holders: Holders) -> bool:
    """Return False for a slice that has all rows."""
    return not holders.rows or holders.rows[1] - holders.rows[0] < holders.rows[2]


def list_split_tensors(module: Module) -> Iterator[tuple[str, torch.Tensor, Holders]]:
    """Yield the attribute, tensor and holders of the split tensors that a module directly owns."""
    entries = get_parameter_dict(module) | get_buffer_dict(module)
    tensors = {name: tensor for name, tensor in entries.items() if tensor is not None}
    for attribute, holders in zip(tensors, find_holders(tensors.values()), strict=True):
        if holders and is_partial(holders):
            yield attribute, tensors[attribute], holders


def _find_split_parameters(optimizer: Optimizer) -> dict[int, tuple[torch.Tensor, Holders]]:
    parameters = list(parameters_of(optimizer)) if any_split() else []
    records = enumerate(find_holders(parameters))
    return {
        i: (parameters[i], holders) for i, holders in records if holders and is_partial(holders)
    }


def label_optimizer_state(optimizer: Optimizer, state_dict: dict[str, Any]) -> dict[str, Any]:
    """Add the names and rows of the optimizer's split parameters to its state dict."""
    labels = tuple(holders.label for _, holders in _find_split_parameters(optimizer).values())
    return state_dict | {SPLIT_KEY: labels} if labels else state_dict


def select_optimizer_state(optimizer: Optimizer, state_dict: dict[str, Any]) -> dict[str, Any]:
    """Return this rank's rows of an optimizer's state dict. Refuse those of another rank."""
    split = _find_split_parameters(optimizer)
    if SPLIT_KEY in state_dict:
        own = [holders.label for _, holders in split.values()]
        for saved, label in zip_longest(state_dict[SPLIT_KEY], own, fillvalue="no such part"):
            if saved != label:
                raise UsageError(
                    f"the optimizer's state dict holds {saved}, but this rank holds {label}",
                    hint=f"load each rank's own file, or {SPLIT_HINT}",
                )
        return {key: value for key, value in state_dict.items() if key != SPLIT_KEY}
    if not split or not state_dict.get("state"):
        return state_dict
    states = dict(state_dict["state"])
    keys = [key for group in state_dict["param_groups"] for key in group["params"]]
    for index, key in enumerate(keys):
        if key in states and index in split and (rows := split[index][1].rows):
            shape = (rows[2], *split[index][0].shape[1:])
            states[key] = {
                name: v[rows[0] : rows[1]].clone() if getattr(v, "shape", None) == shape else v
                for name, v in states[key].items()
            }
    return state_dict | {"state": states}


class SplitPart(NamedTuple):
    """A part of a split model in a state dict.

    Attributes:
        label: Its name, with its rows if it is a slice.
        is_incomplete: Whether it lacks rows or all values, rather than being a whole tensor.
        ranks: Its holders, if they are known.
    """

    label: str
    is_incomplete: bool
    ranks: tuple[int, ...] = ()


def find_split_state(state: Any) -> str | None:
    """Return the label of a split tensor whose weights or optimizer state are in a nested dict."""
    return next((part.label for part in list_split_state(state)), None)


def list_split_state(state: Any) -> Iterator[SplitPart]:
    """Yield the split tensors whose weights or optimizer state are in a nested dict."""
    slices = [
        (f".{holders.name}.", tensor.shape, holders.label)
        for module in list(split_modules)
        for _, tensor, holders in list_split_tensors(module)
        if holders.rows
    ]
    tensors: list[tuple[str, torch.Tensor]] = []
    seen: dict[int, Any] = {}

    def search(node: Any, path: str) -> Iterator[SplitPart]:
        if isinstance(node, torch.Tensor):
            tensors.append((path, node))
        elif isinstance(node, Mapping | list | tuple) and id(node) not in seen:
            seen[id(node)] = node
            if isinstance(node, Mapping):
                for key, child in node.items():
                    if isinstance(key, str) and key == SPLIT_KEY:
                        yield from (SplitPart(label, label.endswith("]")) for label in child)
                    yield from search(child, f"{path}{key}.")
            else:
                for child in node:
                    yield from search(child, path)

    if not split_modules:
        return
    yield from search(state, ".")
    for (path, tensor), holders in zip(tensors, find_holders(t for _, t in tensors), strict=True):
        if is_foreign(tensor):
            yield SplitPart(tensor.origin, True)
        elif holders and is_partial(holders):
            yield SplitPart(holders.label, bool(holders.rows), holders.ranks)
        else:  # copies and optimizer state have no record
            labels = (label for n, shape, label in slices if n in path and shape == tensor.shape)
            yield from (SplitPart(label, True) for label in labels)

"""A copy of an optimizer and its parameters in host memory, with which a step can be undone."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch.optim import Optimizer

from gradsum.worker.compat.fsdp import get_local_shard


class OptimizerBackup:
    """Saves the dicts, lists and tensors that are reachable from an optimizer's attributes."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._containers: list[tuple[Any, Any]] = []
        self._tensors: list[tuple[torch.Tensor, torch.Tensor]] = []
        for value in _walk(vars(optimizer), set()):
            if not isinstance(value, torch.Tensor):
                self._containers.append((value, value.copy()))
            elif not value.is_meta:
                self._tensors.append((value, get_local_shard(value).detach().to("cpu", copy=True)))

    def has_changed(self, tensors: Iterable[torch.Tensor]) -> bool:
        """Return whether any of these tensors differs from its copy."""
        asked = set(map(id, tensors))
        return any(
            id(tensor) in asked and not torch.equal(get_local_shard(tensor).detach().cpu(), saved)
            for tensor, saved in self._tensors
        )

    def restore(self) -> None:
        """Put all saved values back in place."""
        for tensor, saved in self._tensors:
            get_local_shard(tensor).detach().copy_(saved)
        for container, items in self._containers:
            if isinstance(container, list):
                container[:] = items
            else:
                for key in container.keys() - items.keys():
                    del container[key]
                for key, item in items.items():  # update() would add to a Counter
                    container[key] = item


def list_tensors(value: object) -> list[torch.Tensor]:
    """Return the tensors in nested dicts, lists and tuples."""
    return [each for each in _walk(value, set()) if isinstance(each, torch.Tensor)]


def _walk(value: object, seen: set[int]) -> Iterator[Any]:
    if not isinstance(value, torch.Tensor | dict | list | tuple) or id(value) in seen:
        return
    seen.add(id(value))
    if not isinstance(value, tuple):
        yield value
    if not isinstance(value, torch.Tensor):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _walk(item, seen)

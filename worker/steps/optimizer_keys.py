"""Tells which steps belong to the same optimizer, without keeping anything of it alive.

An optimizer is identified by its type and first parameter, since DeepSpeed steps one optimizer once
for each group, and some scripts create a new one for each step.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator
from contextlib import suppress

import torch
from torch.optim import Optimizer

from gradsum.worker.steps.optimizer_wrappers import parameters_of


class OptimizerKey:
    """Stands for an optimizer. Keys are compared by identity."""

    def __init__(self) -> None:
        self._owners: list[weakref.ref[object]] = []

    def follow(self, optimizer: Optimizer, parameter: torch.Tensor | None) -> None:
        """Live as long as this optimizer or the parameter's memory."""
        if self._owners and self._owners[0]() is optimizer:
            return
        self._owners = [weakref.ref(optimizer)]
        if isinstance(parameter, torch.Tensor):
            # A weak reference to the parameter itself would break torch.utils.swap_tensors().
            with suppress(RuntimeError, ValueError):  # it has no storage, or is still lazy
                self._owners.append(weakref.ref(parameter.untyped_storage()))

    @property
    def is_gone(self) -> bool:
        """Whether the optimizer and its model have been freed."""
        return all(owner() is None for owner in self._owners)


class OptimizerKeys:
    """The keys of a process's optimizers."""

    def __init__(self) -> None:
        self._keys: dict[tuple[type, int], OptimizerKey] = {}

    def find_key(self, optimizer: Optimizer) -> OptimizerKey:
        """Return an optimizer's key. A model at the address of a freed one gets a new key."""
        first = next(parameters_of(optimizer), None)
        address = type(optimizer), id(first)
        key = self._keys.get(address)
        if key is None or key.is_gone:
            key = self._keys[address] = OptimizerKey()
        key.follow(optimizer, first)
        return key


def has_optimizer(base: type[Optimizer] = Optimizer) -> bool:
    """Return whether an optimizer exists. If one was ever created, this searches all objects."""
    kinds = tuple(_list_used_classes(base))
    if all(kind.__module__.startswith("gradsum.") for kind in kinds):  # marked from the start
        return False
    return any(type(each) in kinds for each in gc.get_referrers(*kinds))


def _list_used_classes(kind: type[Optimizer]) -> Iterator[type[Optimizer]]:
    if hasattr(kind.step, "hooked"):  # torch marks it when it creates the first instance
        yield kind
    for subclass in kind.__subclasses__():
        yield from _list_used_classes(subclass)

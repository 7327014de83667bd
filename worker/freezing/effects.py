"""Detects and undoes the side effects of a block's trial run."""

from __future__ import annotations

import contextlib
import copy
import inspect
from collections.abc import Iterator
from typing import Any

import torch
from torch.nn import Module, Parameter

from gradsum.worker.compat.modules import HOOK_DICTS
from gradsum.worker.freezing.outer_state import OuterState
from gradsum.worker.model_parallel.pipeline.placeholders import iter_tensors
from gradsum.worker.tensors.random_state import RandomState


@contextlib.contextmanager
def undo_effects(block: Module, device: torch.device) -> Iterator[list[str]]:
    """Restore the state that a block uses and the random generators on exit, and list changes."""
    states: list[Any] = [vars(module) for module in block.modules()]
    roots = {type(module) for module in block.modules()}
    functions = [x for state in states for x in state.values() if inspect.isfunction(x)]
    outer = [OuterState(root) for root in (*roots, *functions)]
    reachable = iter_tensors([states, [namespace.values for namespace in outer]])
    tensors = [(t, t.clone()) for t in reachable if not isinstance(t, Parameter)]
    values = (x for state in states for key, x in state.items() if HOOK_DICTS not in key)
    states += [x for x in values if isinstance(x, (list, dict))]
    states += [container for namespace in outer for container in namespace.containers]
    containers = [(state, copy.copy(state)) for state in states]
    effects: list[str] = []
    generators = RandomState(device, numpy=False)
    try:
        yield effects
    finally:
        if generators.has_changed():
            effects.append("it is random")
            generators.restore()
    for tensor, saved in tensors:
        if not torch.equal(tensor, saved):
            effects.append("it modifies its own state")
            tensor.data = saved
    for state, saved in containers:
        if _identify_items(state) != _identify_items(saved):
            effects.append("it modifies its own state")
            state.clear()
            (state.update if isinstance(state, dict) else state.extend)(saved)


def _identify_items(container: Any) -> list[int]:
    return list(map(id, container.values() if isinstance(container, dict) else container))

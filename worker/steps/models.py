"""Finds the model to which an optimizer's parameters belong.

Parameters do not refer to their modules, so the modules that are built after ``init()`` are noted.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Iterable

import torch
from torch.nn.modules.module import register_module_module_registration_hook

from gradsum.worker.compat.modules import CHILD_DICT, PARAMETER_DICT

_parents: weakref.WeakValueDictionary[int, torch.nn.Module] = weakref.WeakValueDictionary()
"""The modules that have submodules, by ID."""


@functools.cache
def observe_models() -> None:
    """Note the modules that are built from now on. Idempotent."""
    register_module_module_registration_hook(_note_parent)


def _note_parent(module: torch.nn.Module, _name: str, _child: object) -> None:
    if not torch.compiler.is_compiling():
        _parents[id(module)] = module


def list_modules() -> list[torch.nn.Module]:
    """Return the known modules that have submodules."""
    return [module for reference in _parents.valuerefs() if (module := reference()) is not None]


def find_model(parameters: Iterable[torch.Tensor]) -> torch.nn.Module | None:
    """Return the outermost known module that contains most of ``parameters``, if there is one."""
    wanted = set(map(id, parameters))
    known = list_modules()
    inner = {id(child) for module in known for child in _list_children(module)}
    counts = [(_count_held(module, wanted), module) for module in known if id(module) not in inner]
    count, model = max(counts, key=lambda pair: pair[0], default=(0, None))
    return model if count else None


def _list_children(module: torch.nn.Module) -> list[torch.nn.Module]:
    children = vars(module).get(CHILD_DICT, {})
    return [child for child in list(children.values()) if isinstance(child, torch.nn.Module)]


def _count_held(model: torch.nn.Module, wanted: set[int]) -> int:
    """Count the wanted parameters in a model, which another thread may still be building."""
    modules, seen, held = [model], {id(model)}, set[int]()
    for module in modules:
        held.update(map(id, list(vars(module).get(PARAMETER_DICT, {}).values())))
        children = [child for child in _list_children(module) if id(child) not in seen]
        seen.update(map(id, children))
        modules += children
    return len(held & wanted)

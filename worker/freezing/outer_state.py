"""Finds the globals, closure variables and class attributes that a block's code refers to."""

from __future__ import annotations

import contextlib
import dis
import enum
import functools
import os
import sys
import types
from collections.abc import Mapping, MutableSequence
from typing import Any

import numpy as np
import torch
from torch.nn import Module

_MAX_ITEMS = 256
_LIBRARIES = {"gradsum", "numpy", "torch", "transformers", *sys.stdlib_module_names}
_FILE_READERS = {"open", "read_text", "read_bytes", "load", "loadtxt", "fromfile"}
_LOOKUPS = {"getattr", "attrgetter", "vars", "__dict__", "globals", "eval"}
_SCALARS = type(None), int, float, str, bytes, slice, enum.Enum, np.generic, torch.dtype


class OuterState:
    """Follows the names in a function, or in a class's ``forward``, without running any code.

    Of an object, only the attributes whose names occur in the code are followed. Large containers
    and the code of common libraries are not followed.

    Attributes:
        values: the scalars, tensors, modules and code found, in the same order in every process.
        containers: the lists and dictionaries that lead to them.
        hidden: the objects that the code names, and whose data ``values`` lacks.
        unkeyed: the other objects of which the code may read more than ``values`` has.
        is_assigned: whether the code assigns to a global or closure variable.
        reads_files: whether the code names one of the common functions that read a file.
    """

    def __init__(self, root: Any) -> None:
        self.values: list[Any] = []
        self.containers: list[Any] = []
        self.hidden: list[Any] = []
        self.unkeyed: list[Any] = []
        self._libraries: list[Mapping[str, Any]] = []
        self.is_assigned = False
        self._names = {"forward", "__call__", "__wrapped__"}
        self._namespaces: list[tuple[Mapping[str, Any], set[str]]] = []
        self._seen: dict[int, tuple[int, Any]] = {}
        self._visit(root)
        count = 0
        while count < (count := len(self._names)):  # a method may add names
            for namespace, visited in self._namespaces:
                for name in sorted(namespace.keys() & (self._names - visited)):
                    visited.add(name)
                    self.values.append(name)
                    self._visit(namespace[name])
        if not self._names.isdisjoint(_LOOKUPS):
            self.unkeyed += [namespace for namespace, _ in self._namespaces]
        for library in self._libraries:
            named = (library[name] for name in sorted(library.keys() & self._names))
            self.unkeyed += [value for value in named if not callable(value)]
        self.reads_files = not self._names.isdisjoint(_FILE_READERS)
        if not self._names.isdisjoint(("environ", "getenv")):
            self.values += sorted(os.environ.items())

    def _visit(self, value: Any) -> None:
        if isinstance(value, (*_SCALARS, torch.Tensor, Module)):
            self.values.append(value)
        elif id(value) in self._seen:
            self.values.append(("reference", self._seen[id(value)][0]))
        else:
            self._seen[id(value)] = len(self._seen), value
            parts = self._expand(value)
            self.values.append((type(value).__name__, len(parts)))
            for part in parts:
                self._visit(part)

    def _expand(self, value: Any) -> list[Any]:
        """Return the parts of ``value``, and queue its attributes."""
        if isinstance(value, np.ndarray):
            if value.size > _MAX_ITEMS:
                self.hidden.append(value)
                return []
            return [value.tolist()]
        if isinstance(value, (tuple, list, dict, set, frozenset)):
            if isinstance(value, (list, dict)):
                self.containers.append(value)
            if len(value) > _MAX_ITEMS:
                self.hidden.append(value)
                return []
            if isinstance(value, dict):
                return [*value, *value.values()]
            return sorted(value, key=repr) if isinstance(value, (set, frozenset)) else list(value)
        if isinstance(value, types.FunctionType):
            return self._expand_function(value)
        if isinstance(value, (types.MethodType, staticmethod, classmethod)):
            return [value.__func__, getattr(value, "__self__", None)]
        if isinstance(value, functools.partial):
            return [value.func, value.args, value.keywords]
        if isinstance(value, property):
            return [value.fget]
        if isinstance(value, type):
            self._namespaces += [(vars(b), set()) for b in value.__mro__[:-1] if b is not Module]
            return [value.__name__]
        if isinstance(value, (types.ModuleType, types.BuiltinFunctionType)):
            if isinstance(value, types.ModuleType) and not _is_library(vars(value)):
                self._namespaces.append((vars(value), set()))
            elif isinstance(value, types.ModuleType):
                self._libraries.append(vars(value))
            elif value.__name__ in ("get", "__getitem__") and _hides_data(value.__self__):
                self.hidden.append(value.__self__)
            return [value.__name__]
        if type(state := getattr(value, "__dict__", None)) is dict:
            self._namespaces.append((state, set()))
            self.containers.append(state)
        # Slots and the methods behind operators have no name in the code.
        if _hides_data(value):
            self.hidden.append(value)
        elif state is None or any(hasattr(type(value), n) for n in ("__slots__", "__getitem__")):
            self.unkeyed.append(value)
        return [type(value)]

    def _expand_function(self, function: types.FunctionType) -> list[Any]:
        if _is_library(function.__globals__):
            return [function.__qualname__, vars(function).get("__wrapped__")]
        names, loaded, is_assigned = _scan_code(function.__code__)
        self._names |= names
        if not loaded.isdisjoint(("globals", "eval")):
            self.unkeyed.append(function.__globals__)
        self.is_assigned |= is_assigned
        self.values.append(function.__code__)
        return [*map(function.__globals__.get, sorted(loaded)), *list_bound_values(function)]


def list_bound_values(function: types.FunctionType) -> list[Any]:
    """Return a function's default arguments and closure variables."""
    values: list[Any] = [function.__defaults__, function.__kwdefaults__]
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # not assigned yet
            values.append(cell.cell_contents)
    return values


def has_own_slots(kind: type) -> bool:
    """Return whether a class outside the common libraries gives its instances slots."""
    bases = (base for base in kind.__mro__ if base.__module__.partition(".")[0] not in _LIBRARIES)
    members = (member for base in bases for member in vars(base).values())
    return any(isinstance(member, types.MemberDescriptorType) for member in members)


def _hides_data(value: Any) -> bool:
    """Return whether ``value`` holds the script's data in slots or behind an index."""
    kind = type(value)
    package = kind.__module__.partition(".")[0]
    if package in sys.stdlib_module_names:
        return isinstance(value, (Mapping, MutableSequence)) and value is not os.environ
    return package not in _LIBRARIES and (hasattr(kind, "__getitem__") or has_own_slots(kind))


def _is_library(namespace: Mapping[str, Any]) -> bool:
    return str(namespace.get("__name__")).partition(".")[0] in _LIBRARIES


@functools.lru_cache(maxsize=4096)
def _scan_code(code: types.CodeType) -> tuple[set[str], set[str], bool]:
    """Return all names in ``code``, the globals it loads, and whether it assigns outer ones."""
    codes = [code]
    for nested in codes:
        codes.extend(item for item in nested.co_consts if isinstance(item, types.CodeType))
    steps = [(step.opname, step.argval) for body in codes for step in dis.get_instructions(body)]
    return (
        {name for _, name in steps if isinstance(name, str)},  # with strings, for getattr()
        {name for op, name in steps if op == "LOAD_GLOBAL"},
        any(op == "STORE_GLOBAL" for op, _ in steps)
        or any(op == "STORE_DEREF" and name in code.co_freevars for op, name in steps),
    )

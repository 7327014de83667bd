"""Reaches optional libraries without importing them, which can take seconds."""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec
from types import ModuleType
from typing import Any

_callbacks: dict[str, dict[Hashable, Callable[[Any], object]]] = {}
_loading: set[str] = set()


def call_on_import(name: str, key: Hashable, callback: Callable[[Any], object]) -> None:
    """Pass the module ``name`` to ``callback``, now or, once for each key, when it is imported."""
    if not sys.modules.get(name):
        _callbacks.setdefault(name, {})[key] = callback
        if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
            sys.meta_path.insert(0, _Finder())
    if sys.modules.get(name):  # another thread may just have begun to import it
        callback(import_module(name))  # waits for that thread


def call_after_import(name: str, key: Hashable, callback: Callable[[Any], object]) -> None:
    """Like ``call_on_import``, but wait for a watched package that is importing its modules."""
    if name in _loading:
        _callbacks[name][key] = callback
    else:
        call_on_import(name, key, callback)


def call_if_absent(name: str, callback: Callable[[], object]) -> None:
    """Call ``callback`` once a package above the module ``name`` is imported and lacks it."""

    def check(child: str, package: Any) -> None:
        if not (sys.modules.get(child) or (hasattr(package, "__path__") and find_spec(child))):
            callback()

    while "." in name and not sys.modules.get(name):
        child, name = name, name.rpartition(".")[0]
        call_after_import(name, callback, partial(check, child))


class _Finder:
    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in _callbacks else None
        if spec and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _Loader(name, spec.loader.path)
        return spec


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        _loading.add(self.name)
        try:
            super().exec_module(module)
        finally:
            _loading.discard(self.name)
        for callback in list(_callbacks[self.name].values()):
            callback(module)

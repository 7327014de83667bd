"""Lists the names in the user's code, where two kinds of program must be told apart before it runs.

A caller must choose so that a wrong guess gives an error, or the result of the earlier release.
"""

from __future__ import annotations

import functools
import inspect
import sysconfig
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import CodeType, FunctionType
from typing import Any, Final

_LIBRARIES: Final = ("gradsum", "torch", "transformers")
_INSTALLED: Final = tuple(map(sysconfig.get_path, ("stdlib", "purelib", "platlib")))
_DEPTH: Final = 2  # of attributes, as in self.trainer.report


def list_methods(instance: Any) -> list[Any]:
    """Return the attributes of an object's classes, without those of torch and transformers."""
    return [value for each in _list_classes(instance) for value in vars(each).values()]


def list_used_names(instance: Any, functions: Iterable[Any]) -> Iterator[str]:
    """Yield the names in functions that work on an object, and in the functions that they call.

    A function of a library yields only its own name, unless that library defines the object.
    """
    packages, pending = set(map(_name_package, _list_classes(instance))), list(functions)
    seen: set[FunctionType] = set()
    while pending:
        function = _find_function(pending.pop())
        if function is None or function in seen:
            continue
        seen.add(function)
        pending.append(getattr(function, "__wrapped__", None))
        is_installed = function.__code__.co_filename.startswith((*_INSTALLED, "<frozen"))
        package = _name_package(function)
        if package in _LIBRARIES or (is_installed and package not in packages):
            yield function.__name__
            continue
        names = set(_list_names(function.__code__))
        pending += _list_values(function, names, instance)
        yield from names


def _list_classes(instance: Any) -> list[type]:
    return [each for each in type(instance).__mro__ if _name_package(each) not in _LIBRARIES]


def _name_package(value: Any) -> str:
    return (value.__module__ or "").partition(".")[0]


def _find_function(value: Any) -> FunctionType | None:
    """Return the Python function that runs if ``value`` is called or read as a property."""
    if isinstance(value, functools.partial):
        return _find_function(value.func)
    if isinstance(value, property):
        return _find_function(value.fget)
    if inspect.ismethod(value) or isinstance(value, staticmethod | classmethod):
        return _find_function(value.__func__)
    if not isinstance(value, FunctionType):
        value = inspect.getattr_static(value, "__call__", None)
    return value if isinstance(value, FunctionType) else None


def _list_names(code: CodeType) -> Iterator[str]:
    """Yield the globals and attributes in the code and its inner functions, and ``model``."""
    yield from code.co_names
    yield from {"model"}.intersection(code.co_varnames + code.co_freevars + code.co_consts)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_names(constant)


def _list_values(function: FunctionType, names: set[str], instance: Any) -> list[Any]:
    """Return the globals and enclosed variables of a function, and the attributes that it names."""
    holders = [instance, *(function.__globals__.get(name) for name in names)]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # not assigned yet
            holders.append(cell.cell_contents)
    values = list(holders)
    for _ in range(_DEPTH):
        distinct = {id(holder): holder for holder in holders}.values()
        holders = [inspect.getattr_static(one, name, None) for one in distinct for name in names]
        values += holders
    return [value for value in values if value is not None]

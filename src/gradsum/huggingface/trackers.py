"""Tells the subclasses of trackers that only log from those that call collectives.

The first kind would repeat its output on each rank of a node, and the second would hang on one
rank alone. Only their code shows the difference before they run.
"""

from __future__ import annotations

import functools
import inspect
import re
import sysconfig
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType, FunctionType
from typing import Any, Final

_COLLECTIVE: Final = re.compile(
    r"_?(predict|evaluat|generate|save_model|save_state|full_tensor|push_pull)"
    r"|.*(gather|barrier|reduce|broadcast|scatter|all_to_all|everyone|across_proc|process_first)"
)
_USE_OF_SHARDS: Final = re.compile(r".*(model|state_dict|parameters)")
_INSTALLED: Final = tuple(map(sysconfig.get_path, ("stdlib", "purelib", "platlib")))
_DEPTH: Final = 2  # of attributes, as in self.trainer.report


def may_call_collectives(callback: Any, *, is_sharded: bool) -> bool:
    """Return whether a callback's own code, or the user's code that it calls, names one."""
    classes = [each for each in type(callback).__mro__ if _name_package(each) != "transformers"]
    packages = set(map(_name_package, classes))
    pending = [value for each in classes for value in vars(each).values()]
    seen: set[FunctionType] = set()
    while pending:
        function = _find_function(pending.pop())
        if function is None or function in seen:
            continue
        seen.add(function)
        pending.append(getattr(function, "__wrapped__", None))
        names = {function.__name__}
        if _name_package(function) in packages or not _is_library(function):
            names = set(_list_names(function.__code__))
            pending += _list_values(function, names, callback)
        if any(map(_COLLECTIVE.match, names)):
            return True
        if is_sharded and any(map(_USE_OF_SHARDS.match, names)):
            return True
    return False


def _name_package(value: Any) -> str:
    return (value.__module__ or "").partition(".")[0]


def _is_library(function: FunctionType) -> bool:
    is_installed = function.__code__.co_filename.startswith((*_INSTALLED, "<frozen"))
    return is_installed or _name_package(function) in ("gradsum", "torch", "transformers")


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
    """Yield the globals, attributes and uses of ``model`` in the code, also of inner functions."""
    yield from code.co_names
    yield from {"model"}.intersection(code.co_varnames + code.co_freevars + code.co_consts)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_names(constant)


def _list_values(function: FunctionType, names: set[str], callback: Any) -> list[Any]:
    """Return the globals and enclosed variables of a function, and the attributes that it names."""
    holders = [callback, *(function.__globals__.get(name) for name in names)]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # not assigned yet
            holders.append(cell.cell_contents)
    values = list(holders)
    for _ in range(_DEPTH):
        distinct = {id(holder): holder for holder in holders}.values()
        holders = [inspect.getattr_static(one, name, None) for one in distinct for name in names]
        values += holders
    return [value for value in values if value is not None]

"""What a program may rely on, as plain data: the form of functions, classes, options and values.

A function is the list of its parameters, such as ``["tensor", "average=True", "*", "model=None"]``.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from enum import EnumMeta
from types import ModuleType
from typing import Any, TypeVar

Shape = Any
"""What JSON holds."""

INTERNAL = {
    *("begin_step", "end_step", "load_state", "prepare_load", "save_state", "state_name"),
    *("get_batch", "get_buffers", "get_client"),
    *("apply_delayed_steps", "describe_use", "get_counters", "list_pending", "mark_frozen"),
    *("note_broadcast", "prepare_to_leave", "raise_counters", "suspend_sums"),
    *("describe_layout", "trace_positions"),
    *("is_inside_no_sync", "replace_parameters", "unhook_local"),
}
"""Undocumented members of public classes, which only gradsum itself uses."""


def public_names(module: ModuleType) -> list[str]:
    """What a module defines or, by ``import x as x`` or ``__all__``, hands on."""
    tree = ast.parse(inspect.getsource(module))
    blocks = [tree, *(node for node in tree.body if isinstance(node, ast.If))]
    found = {name for block in blocks for node in block.body for name in _bound(node)}
    found.update(vars(module).get("__all__", ()))
    return sorted(
        name
        for name in found
        if not name.startswith("_") and not isinstance(getattr(module, name), TypeVar)
    )


def _bound(node: ast.stmt) -> Iterator[str]:
    match node:
        case ast.FunctionDef() | ast.ClassDef():
            yield node.name
        case ast.ImportFrom() | ast.Import():
            yield from (alias.name for alias in node.names if alias.asname == alias.name)
        case ast.Assign() | ast.AnnAssign():
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            named = (each for target in targets for each in ast.walk(target))
            yield from (each.id for each in named if isinstance(each, ast.Name))


def of_name(value: object) -> Shape:
    """A public function, class or constant."""
    if isinstance(value, type):
        made = {} if isinstance(value, EnumMeta) else {"call": _parameters(value)}
        return {"is": _bases(value), "has": _members(value)} | made
    return _parameters(value) if callable(value) else of_value(value)


def of_value(value: object) -> Shape:
    """The kind of a value; of an object of gradsum's own, what it can do."""
    kind = type(value)
    if any(_ours(base) for base in kind.__mro__) and not isinstance(value, tuple):
        own = dict.fromkeys((name for name in vars(value) if not name.startswith("_")), "value")
        return {"is": _bases(kind), "has": own | _members(kind)}
    if isinstance(value, list | tuple):
        return [kind.__name__, *map(of_value, value)]
    if hasattr(value, "dtype"):
        return f"{kind.__name__} of {value.dtype}"
    return kind.__name__


def _ours(kind: type) -> bool:
    return kind.__module__.startswith("gradsum")


def _bases(kind: type) -> list[str]:
    """What ``isinstance`` and ``except`` may ask for: others' classes and gradsum's errors."""
    return sorted(
        {
            base.__name__
            for base in kind.__mro__[:-1]
            if not _ours(base) or base.__module__ == "gradsum.errors"
        }
    )


def _members(kind: type) -> dict[str, Shape]:
    found: dict[str, Shape] = {}
    for base in reversed([base for base in kind.__mro__ if _ours(base)]):
        for name, value in vars(base).items():
            if not name.startswith("_") and name not in INTERNAL:
                plain = getattr(value, "__func__", value)
                found[name] = _parameters(plain) if inspect.isfunction(plain) else "value"
    return dict(sorted(found.items()))


def _parameters(call: Any) -> list[str] | str:
    try:
        given = list(inspect.signature(call).parameters.values())
    except ValueError:  # a class of torch's or Python's own
        return "unknown"
    words: list[str] = []
    for each in given:
        if each.kind is each.KEYWORD_ONLY and not any(word.startswith("*") for word in words):
            words.append("*")
        stars = {each.VAR_POSITIONAL: "*", each.VAR_KEYWORD: "**"}.get(each.kind, "")
        default = "" if each.default is each.empty else f"={_shown(each.default)}"
        words.append(f"{stars}{each.name}{default}")
    return words


def _shown(default: object) -> str:
    """A default; one with a name of its own, such as Compression.none, by that name."""
    return str(getattr(default, "name", None) or repr(default))

"""Finds out from a script's source whether it divides a loader's length by the number of ranks.

``len`` must return a plain number, so this cannot be observed. The answer only selects a warning.
"""

from __future__ import annotations

import ast
import functools
import linecache
import re
import sys
from collections.abc import Callable, Iterator
from typing import Final

from gradsum.worker.compat.stack import find_calling_line

_RANKS: Final = re.compile(r"(?i).*(world|ranks|replicas|num_processes|nprocs?|n(um)?_?gpus).*")
_LIBRARIES: Final = ("gradsum", "torch", "tqdm")


def is_length_divided() -> bool:
    """Return whether the script divides the result of the running ``len`` call by the ranks."""
    file, line = find_calling_line(_LIBRARIES, "__len__")
    if not file:
        return False
    if file == "<string>" and sys.argv[:1] == ["-c"] and len(sys.argv) < len(sys.orig_argv):
        return divides_length(sys.orig_argv[-len(sys.argv)], line)
    return divides_length("".join(linecache.getlines(file)), line)


@functools.lru_cache(maxsize=16)
def divides_length(source: str, line: int) -> bool:
    """Return whether a module divides the result of ``len`` in one of its lines by the ranks."""
    try:
        nodes = list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError, RecursionError):
        return False

    def is_length(node: ast.AST) -> bool:
        is_call = isinstance(node, ast.Call) and _get_name(node.func) in ("len", "__len__")
        return is_call and getattr(node, "lineno", 0) == line

    if not any(map(is_length, nodes)):
        return False
    bindings = list(_list_bindings(nodes))
    has_length = _follow(is_length, bindings)
    has_ranks = _follow(_is_ranks, bindings)
    return any(
        has_length(dividend) and has_ranks(divisor) and not has_length(divisor)
        for dividend, divisor in _list_divisions(nodes)
    )


def _is_ranks(node: ast.AST) -> bool:
    if isinstance(node, ast.Call) and _get_name(node.func) == "size":
        return not node.args
    if isinstance(node, ast.Constant):
        return node.value == "WORLD_SIZE"
    return bool(_RANKS.fullmatch(_get_name(node)))


def _get_name(node: ast.AST) -> str:
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""


def _list_operands(node: ast.AST) -> Iterator[ast.AST]:
    """Yield an expression and those from which arithmetic computes it."""
    yield node
    operands: list[ast.expr] = []
    if isinstance(node, ast.BinOp):
        is_quotient = isinstance(node.op, ast.Div | ast.FloorDiv)  # as in total / len(loader)
        operands = [node.left] if is_quotient else [node.left, node.right]
    elif isinstance(node, ast.UnaryOp):
        operands = [node.operand]
    elif isinstance(node, ast.IfExp):
        operands = [node.body, node.orelse]
    elif isinstance(node, ast.Subscript):
        operands = [node.slice]
    elif isinstance(node, ast.Call):
        is_number = _get_name(node.func) in "int float round ceil floor min max get getenv".split()
        operands = node.args if is_number else [node.func]
    for operand in operands:
        yield from _list_operands(operand)


def _list_bindings(nodes: list[ast.AST]) -> Iterator[tuple[str, ast.AST]]:
    """Yield the names of variables, parameters and functions, each with a value that it gets."""
    functions = {node.name: node for node in nodes if isinstance(node, ast.FunctionDef)}
    for node in nodes:
        if isinstance(node, ast.Assign):
            for target in node.targets:
                if isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
                    yield from zip(map(_get_name, target.elts), node.value.elts, strict=False)
                else:
                    yield _get_name(target), node.value
        elif isinstance(node, ast.AnnAssign | ast.AugAssign | ast.NamedExpr) and node.value:
            yield _get_name(node.target), node.value
        elif isinstance(node, ast.FunctionDef):
            results = (each.value for each in ast.walk(node) if isinstance(each, ast.Return))
            yield from ((node.name, result) for result in results if result)
        elif isinstance(node, ast.Call) and (function := functions.get(_get_name(node.func))):
            names = [each.arg for each in function.args.args if each.arg != "self"]
            yield from zip(names, node.args, strict=False)
            yield from ((each.arg or "", each.value) for each in node.keywords)


def _follow(
    is_origin: Callable[[ast.AST], bool], bindings: list[tuple[str, ast.AST]]
) -> Callable[[ast.AST], bool]:
    """Return a test of whether an expression is computed from an origin, also through names."""
    names: set[str] = set()

    def depends(node: ast.AST) -> bool:
        return any(is_origin(each) or _get_name(each) in names for each in _list_operands(node))

    while found := {name for name, value in bindings if name and depends(value)} - names:
        names |= found
    return depends


def _list_divisions(nodes: list[ast.AST]) -> Iterator[tuple[ast.AST, ast.AST]]:
    for node in nodes:
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div | ast.FloorDiv):
            yield node.left, node.right
        elif isinstance(node, ast.AugAssign) and isinstance(node.op, ast.Div | ast.FloorDiv):
            yield node.target, node.value

"""A subclass must not reuse a private name of the standard library, which each Python may add."""

import ast
import inspect
import pkgutil
import re
import sys
import threading
from multiprocessing.process import BaseProcess

from tests.support import ROOT

PRIVATE = re.compile(r"(?:self\.|def )(_[a-z]\w*)")


def list_imports(tree):
    """Return the full names of what a module imports from the standard library."""
    names = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            names |= {each.asname or each.name: prefix + each.name for each in node.names}
    return {
        name: full for name, full in names.items() if full.split(".")[0] in sys.stdlib_module_names
    }


def list_subclasses(source):
    """Yield each class of a module that has a base in the standard library, and that base."""
    tree = ast.parse(source)
    imports = list_imports(tree)
    for node in ast.walk(tree):
        for base in node.bases if isinstance(node, ast.ClassDef) else ():
            first, dot, rest = re.match(r"(\w+)(\.?)([\w.]*)", ast.unparse(base)).groups()
            found = first in imports and pkgutil.resolve_name(imports[first] + dot + rest)
            if isinstance(found, type):
                yield node, found


def list_private_names(kind):
    names = set(dir(kind))
    for each in kind.__mro__:
        if inspect.isfunction(vars(each).get("__init__")):
            names.update(PRIVATE.findall(inspect.getsource(each)))
    return names


def find_collisions(source):
    return [
        f"{node.name}.{name}"
        for node, base in list_subclasses(source)
        for name in set(PRIVATE.findall(ast.unparse(node))) & list_private_names(base)
    ]


def read_sources():
    for folder in "deploy", "proto", "scheduler", "server", "src", "worker":
        yield from (path.read_text() for path in (ROOT / folder).rglob("*.py"))


def test_a_collision_is_found():
    source = "import queue\nclass Mine(queue.Queue):\n def _put(self): self._own = 1"
    assert find_collisions(source) == ["Mine._put"]


def test_no_subclass_has_a_private_name_of_its_base():
    assert [name for source in read_sources() for name in find_collisions(source)] == []


def test_threads_and_processes_are_held_and_not_subclassed():
    """They have the most private attributes. Python 3.14 gave threads a ``_context``."""
    found = [pair for source in read_sources() for pair in list_subclasses(source)]
    assert len(found) > 10
    kinds = threading.Thread, BaseProcess
    assert [node.name for node, base in found if issubclass(base, kinds)] == []

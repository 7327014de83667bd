"""Every warning is classified, so that the setting ``strict`` misses none.

A warning that a result is probably wrong goes through ``gradsum.strict``. Any other one, such as
about speed, health or a recovery that has worked, is listed in warnings.txt.
"""

import ast
import re
from collections import defaultdict
from pathlib import Path

import pytest

FOLDERS = ("deploy", "proto", "scheduler", "server", "src", "worker")
WARNS = re.compile(r"_?(warn|warning|warn_once)")
LEVEL = re.compile(r"\bWARN(ING)?\b|'warning'")


def list_warnings(source):
    """Return the text of each call that warns and does not fail with ``strict``."""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        for block in (getattr(node, name, None) for name in ("body", "orelse", "finalbody")):
            if isinstance(block, list):
                remove_guarded(block)
    calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call)]
    return [ast.unparse(call) for call in calls if is_warning(call)]


def remove_guarded(block):
    """Remove each statement that follows an unconditional call of ``fail_if_strict``."""
    for index in range(len(block) - 1, 0, -1):
        before = block[index - 1]
        if isinstance(before, ast.Expr) and "fail_if_strict(" in ast.unparse(before):
            del block[index]


def is_warning(call):
    """Return whether a call warns, or is given a function or level with which to warn."""
    arguments = [*call.args, *(keyword.value for keyword in call.keywords)]
    functions = [call.func, *(each for each in arguments if isinstance(each, ast.Attribute))]
    if any(WARNS.fullmatch(get_name(function)) for function in functions):
        return True
    return "log" in get_name(call.func) and any(LEVEL.search(ast.unparse(a)) for a in call.args[:1])


def get_name(function):
    return getattr(function, "attr", getattr(function, "id", ""))


def read_exempt():
    """Return parts of the calls' texts by path. A path without any stands for all its warnings."""
    exempt, path = defaultdict(list), ""
    for line in Path(__file__).with_name("warnings.txt").read_text("utf-8").splitlines():
        if line.startswith("    "):
            exempt[path].append(line.strip())
        elif line and not line.startswith("#"):
            exempt[path := line.partition(" ")[0]] = []
    return dict(exempt)


def test_every_warning_is_classified(repository):
    exempt, unknown, used = read_exempt(), [], set()
    whole = tuple(path for path, texts in exempt.items() if not texts)
    for file in (file for folder in FOLDERS for file in (repository / folder).rglob("*.py")):
        path = file.relative_to(repository).as_posix()
        source = "" if path.startswith(whole) else file.read_text("utf-8")
        for call in list_warnings(source) if re.search("(?i)warn", source) else ():
            found = {(path, text) for text in exempt.get(path, ()) if text in call}
            used |= found
            unknown += [] if found else [f"{path}: {call[:150]}"]
    assert not unknown, "use gradsum.strict, or add these to warnings.txt:\n" + "\n".join(unknown)
    assert {(path, text) for path, texts in exempt.items() for text in texts} == used
    assert all((repository / path).exists() for path in whole)


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ("_LOG.warning('x')", 1),
        ("client.warn_once('x')", 1),
        ("warnings.warn('x')", 1),
        ("self._limited.log(logging.WARNING, 'key', 'x')", 1),
        ("outbox.log('info' if is_usual else 'warning', 'x')", 1),
        ("partial(_log.warning, 'x')", 1),
        ("if a:\n    fail_if_strict('x')\n_LOG.warning('x')", 1),
        ("fail_if_strict('x')\nwarnings.warn('x')", 0),
        ("warn_of_result(_LOG, 'x')", 0),
    ],
)
def test_the_scan_finds_each_way_to_warn(source, count):
    assert len(list_warnings(source)) == count

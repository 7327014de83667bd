"""Keeps the garbage collector away from the modules of a launcher or a daemon.

Modules live until the exit, so searching them for garbage only delays the start and the exit. But a
frozen cycle is never finalized, and the collector's state belongs to the whole process. So nothing
changes in a process that runs a user's code.
"""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from types import ModuleType
from typing import Final

_OWN_PROGRAMS: Final = ("gradsum", "gradsum.deploy.run.keeper")
_PLUGIN_OWNERS: Final = ("torch", "_gradsum_autoload")

_INSTALLER_HOOKS: Final = ("__editable__", "_distutils_hack", "_virtualenv", "apport_python_hook")
"""The prefixes of the modules that packaging tools and Ubuntu load into every process."""


@contextmanager
def frozen_imports(plugin_groups: Sequence[str] = ()) -> Iterator[None]:
    """Pause the collector for a block of imports, and then freeze all objects.

    Use it before the command opens files or sockets. Later objects are collected and finalized.

    Args:
        plugin_groups: The groups of entry points that this process may load.
    """
    if not gc.isenabled() or _may_run_user_code(plugin_groups):
        yield
        return
    gc.disable()
    try:
        yield
        gc.freeze()
    finally:
        gc.enable()


def freeze_imported() -> None:
    """Freeze what has been imported so far, under the conditions of ``frozen_imports``."""
    with frozen_imports():
        pass


def _may_run_user_code(plugin_groups: Sequence[str]) -> bool:
    if sys.flags.inspect:
        return True
    return not _is_own_program() or _has_startup_hook() or _has_plugin(plugin_groups)


def _is_own_program() -> bool:
    """Return whether Python was started for the command, and not for a program that calls it."""
    for before, word in pairwise(sys.orig_argv):
        if before == "-m":
            return word in _OWN_PROGRAMS
        if len(word) != 2 or not word.startswith("-"):  # not a switch such as -P
            return _is_installed_script(word)
    return False


def _is_installed_script(path: str) -> bool:
    """Return whether a file is the ``gradsum`` command that is installed beside the interpreter."""
    try:
        return os.path.samefile(path, os.path.join(os.path.dirname(sys.executable), "gradsum"))
    except OSError:
        return False


def _has_startup_hook() -> bool:
    """Return whether ``site`` has imported a user's module, such as ``sitecustomize``."""
    for name, module in list(sys.modules.items()):  # in the order in which their imports ended
        if name == "site":
            break
        if name == "__main__" or name.partition(".")[0] in sys.stdlib_module_names:
            continue
        if not name.startswith(_INSTALLER_HOOKS) and not _comes_with_python(module):
            return True
    return False


def _comes_with_python(module: ModuleType) -> bool:
    """Return whether a module lies in the standard library, like Debian's ``sitecustomize``."""
    file = getattr(module, "__file__", None) or ""
    return os.path.dirname(file) == os.path.dirname(os.__file__)


def _has_plugin(groups: Sequence[str]) -> bool:
    if not groups:
        return False
    from importlib.metadata import entry_points  # too slow an import for the daemons

    installed = entry_points()
    plugins = [plugin for group in groups for plugin in installed.select(group=group)]
    return any(plugin.module.partition(".")[0] not in _PLUGIN_OWNERS for plugin in plugins)

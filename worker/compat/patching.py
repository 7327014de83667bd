"""The type of the entries of ``patches``, which wraps functions of other libraries."""

from __future__ import annotations

import functools
import sys
import threading
from collections.abc import Callable
from enum import Enum
from importlib import import_module
from typing import Any, NamedTuple

from gradsum.worker.compat.dynamo import untraced_frame
from gradsum.worker.compat.import_hooks import call_after_import, call_if_absent, call_on_import  # noqa: TID251
from gradsum.worker.compat.library_versions import is_older
from gradsum.worker.compat.missing import describe_missing_name, warn_of_missing_name

_lock = threading.Lock()
_watched: set[Patch] = set()


class Patch(NamedTuple):
    """A function of another library that gradsum replaces.

    Attributes:
        targets: ``module:qualified.name``, or several with spaces between them. ``a|b`` stands for
            the first of two names that exists.
        trigger: What installs the patch. Patches with different triggers may share a target.
        reason: What the patch is for, in the words of the manual.
        since: The first release that is known to have the target. Earlier ones do not need it.
        dispensable: What is lost without the target, if that cannot change a result. It is then
            disabled with a warning. By default, a missing target refuses the trigger.
    """

    targets: str
    trigger: Enum
    reason: str
    since: str = ""
    dispensable: str = ""

    @property
    def name(self) -> str:
        """The name of the attribute that is replaced."""
        module, _, path = self.targets.split()[-1].partition(":")
        names = path.rpartition(".")[2]
        return _find_attribute(import_module(module), path)[1] if "|" in names else names

    def require_name(self) -> str:
        """Return ``name``, or raise UsageError if a target is missing from the imported modules."""
        for target in self.targets.split():
            module, _, path = target.partition(":")
            if not (name := _find_attribute(sys.modules.get(module), path)[1]):
                raise describe_missing_name(*_split_target(target), self.trigger.value)
        return name

    def install(self, around: Callable[..., Any]) -> None:
        """Make calls of the targets run ``around(original, *args, **kwargs)``. Idempotent.

        A module that has not been imported is patched when it is.

        Raises:
            UsageError: If the library lacks a target. If that shows only in a module that is
                imported later, the import raises it.
        """
        self._watch_modules()
        for target in self.targets.split():
            module, _, path = target.partition(":")
            call_on_import(module, (self, path), functools.partial(self._resolve, target, around))

    def install_each(self, around: Callable[..., Any]) -> None:
        """Like ``install``, but patch all of a module's functions ``a|b`` that exist."""
        self.install(around)
        module, _, names = self.targets.partition(":")
        for name in names.split("|"):
            if hasattr(sys.modules[module], name):
                self.install_on(sys.modules[module], around, name)

    def install_on(self, owner: Any, around: Callable[..., Any], name: str = "") -> None:
        """Like ``install``, but patch the method of one subclass or instance."""
        _wrap(owner, name or self.name, self.trigger.name.lower(), around)

    def when_imported(self, install: Callable[[], None]) -> None:
        """Call ``install`` once the target's module is imported, if the call itself is costly."""
        self._watch_modules()
        call_on_import(self.targets.partition(":")[0], install, lambda _: install())

    def _watch_modules(self) -> None:
        if self in _watched:
            return
        for target in self.targets.split():
            call_if_absent(target.partition(":")[0], functools.partial(self._give_up, target))
        _watched.add(self)  # last, so that a second attempt is refused as well

    def _resolve(self, target: str, around: Callable[..., Any], module: Any) -> None:
        owner, name = _find_attribute(module, target.partition(":")[2])
        if name:
            self.install_on(owner, around, name)
        else:
            self._give_up(target)

    def _give_up(self, target: str) -> None:
        """Handle a missing target once its library is imported, and so has a version."""
        library = _split_target(target)[0]
        call_after_import(library, (self, target), lambda _: self._report_missing(target))

    def _report_missing(self, target: str) -> None:
        library, name = _split_target(target)
        module = sys.modules[library]
        if not (hasattr(module, "__path__") and hasattr(module, "__version__")):
            return  # a script's own file or package of the same name
        if is_older(library, self.since):
            return
        if not self.dispensable:
            raise describe_missing_name(library, name, self.trigger.value)
        warn_of_missing_name(library, name, self.dispensable)


def _wrap(owner: Any, name: str, purpose: str, around: Callable[..., Any]) -> None:
    """Replace a function by a call of ``around``, once for each purpose."""
    marker = f"_gradsum_{purpose}_wraps_{name}"
    with _lock:
        if marker in vars(owner):
            return
        original = getattr(owner, name)

        @untraced_frame
        @functools.wraps(original, updated=())
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return around(original, *args, **kwargs)

        setattr(owner, name, wrapper)
        setattr(owner, marker, True)


def _split_target(target: str) -> tuple[str, str]:
    """Return the library of a target, and its dotted name."""
    name = target.replace(":", ".").partition("|")[0]
    return name.partition(".")[0], name


def _find_attribute(owner: Any, path: str) -> tuple[Any, str]:
    """Return the owner of a qualified name, and the first of its last names that exists, or ""."""
    *parents, names = path.split(".")
    for parent in parents:
        owner = getattr(owner, parent, None)
    if owner is None:  # which has an __init__ too
        return None, ""
    return owner, next((name for name in names.split("|") if hasattr(owner, name)), "")

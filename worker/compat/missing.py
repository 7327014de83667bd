"""Reports a name that the installed release of a library lacks, once a feature needs it."""

from __future__ import annotations

import functools
import logging
import sys
import traceback
from collections.abc import Callable
from operator import attrgetter
from typing import Any, Final, NoReturn, cast

from gradsum.errors import UsageError

_LOG: Final = logging.getLogger("gradsum")


def describe_missing_name(library: str, name: str, feature: str = "") -> UsageError:
    """Return the error for a missing name. The default feature is the running call of gradsum."""
    version = getattr(sys.modules.get(library), "__version__", "(unknown version)")
    return UsageError(
        f"{feature or _find_running_call()} needs {name}, which {library} {version} does not have",
        hint=f"upgrade gradsum, or install a release of {library} that it supports "
        "(see docs/compatibility.md)",
    )


@functools.cache
def warn_of_missing_name(library: str, name: str, feature: str) -> None:
    """Log once that the program continues without ``feature``."""
    error = describe_missing_name(library, name, feature)
    _LOG.warning("%s, so it is disabled; %s", error.message, error.hint)


def _find_running_call() -> str:
    call = "gradsum"
    for frame, _ in traceback.walk_stack(sys._getframe()):  # noqa: TID251
        module = frame.f_globals.get("__name__", "")
        if module.startswith("gradsum.") and not module.startswith(__package__):
            call = f"{frame.f_code.co_qualname.removesuffix('.__init__')} ({module})"
    return call


def resolve_private[T](read: Callable[[], T]) -> T:
    """Return the function or class of torch that ``read`` returns.

    If it is missing, return a class that raises UsageError when it or a subclass
    is called or passed to ``isinstance``.
    """
    try:
        return read()
    except (AttributeError, ImportError) as error:
        name = error.name or str(error)

    def refuse(*args: Any, **kwargs: Any) -> NoReturn:
        raise describe_missing_name("torch", name)

    kind = type("Missing", (type,), {"__call__": refuse, "__instancecheck__": refuse})
    return cast(T, kind(name, (), {"__new__": refuse}))


def report_missing_names[**P, T](
    library: str, feature: str = ""
) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Return a decorator that turns a failed import or attribute lookup into a UsageError."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            try:
                return function(*args, **kwargs)
            except (AttributeError, ImportError) as error:
                # Module.__getattr__ and "from a import b" give the name only in their messages.
                quoted = str(error).split("'")[1::2] or [str(error)]
                name = quoted[0 if isinstance(error, ImportError) else -1]
                raise describe_missing_name(library, name, feature) from error

        return call

    return decorate


def make_getter(name: str, example: object = None, library: str = "torch") -> Callable[[Any], Any]:
    """Return a getter that reports a missing attribute. It is native if ``example`` has that."""
    getter = attrgetter(name)
    return getter if hasattr(example, name) else report_missing_names(library)(getter)

"""Makes the backend's errors RuntimeErrors, as those of Gloo and NCCL are.

Errors of gradsum's own API are not, so a handler for a lack of memory does not swallow them.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, wraps
from typing import Any

from gradsum.errors import GradsumError


def raises_runtime_errors[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Wrap a function so that its GradsumErrors are also instances of RuntimeError."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return function(*args, **kwargs)
        except GradsumError as error:
            if not isinstance(error, RuntimeError):
                kind: type = type(error)
                error.__class__ = _derive_class(kind)
            raise

    return call


@cache
def _derive_class(kind: type) -> Any:
    def reduce(error: GradsumError) -> tuple[Any, ...]:
        return _unpickle, (kind, error.args), vars(error)

    members = {"__module__": kind.__module__, "__reduce__": reduce}
    return type(kind.__name__, (kind, RuntimeError), members)


def _unpickle(kind: type, args: tuple[Any, ...]) -> Any:
    return _derive_class(kind)(*args)

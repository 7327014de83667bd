"""Private methods that torch calls, and that gradsum's subclasses override."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar, cast

from torch.nn import Module

from gradsum.worker.compat.missing import (
    describe_missing_name,
)

F = TypeVar("F", bound=Callable[..., Any])

CONVERT_TENSORS: Final = "_apply"  # of Module
SAVE_TENSORS: Final = "_save_to_state_dict"
LOAD_TENSORS: Final = "_load_from_state_dict"
START_COALESCING: Final = "_start_coalescing"  # of ProcessGroup
END_COALESCING: Final = "_end_coalescing"
SOURCE_RANK: Final = "_source_rank"  # of Work


def overrides(name: str) -> Callable[[F], F]:
    """Return a decorator that also defines a method under one of the names above."""

    def refuse(self: Module, *args: Any, **kwargs: Any) -> None:
        raise describe_missing_name("torch", f"Module.{name}", type(self).__name__)

    class Override:
        def __init__(self, method: F) -> None:
            self.method = method

        def __set_name__(self, owner: type, own_name: str) -> None:
            setattr(owner, own_name, self.method)
            setattr(owner, name, self.method)
            if issubclass(owner, Module) and not hasattr(Module, name):  # torch would not call it
                owner.__init__ = refuse  # type: ignore[method-assign]

    return cast("Callable[[F], F]", Override)

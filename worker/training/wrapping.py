"""Checks the arguments of DistributedOptimizer; errors name the remedy."""

from __future__ import annotations

from typing import Any

import torch

from gradsum.errors import UsageError
from gradsum.integers import index


def require_model(model: torch.nn.Module | None) -> torch.nn.Module:
    """The model; UsageError for None."""
    if model is None:
        raise UsageError(
            "cross_barrier=True needs the model: its forward pass waits for delayed updates",
            hint="pass model=, or leave cross_barrier=False",
        )
    return model


def require_wrappable(optimizer: object) -> None:
    """TypeError unless it is an optimizer that can be distributed."""
    _require_optimizer(optimizer)
    if isinstance(optimizer, torch.optim.LBFGS):
        raise TypeError(
            "LBFGS cannot be distributed: its line search decides by each rank's own loss, so "
            "ranks would make different numbers of steps; use SGD or Adam"
        )


def require_unwrapped(optimizer: object) -> None:
    """TypeError or UsageError unless it is an optimizer that steps on one rank alone."""
    _require_optimizer(optimizer)
    if hasattr(optimizer, "windows"):
        raise UsageError(
            "the optimizer is wrapped by DistributedOptimizer already",
            hint="pass the optimizer as it was before",
        )


def _require_optimizer(optimizer: object) -> None:
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise TypeError(f"{type(optimizer).__name__} is not a torch.optim.Optimizer")


def require_passes(passes: object) -> int:
    """The number as an int; ValueError unless it is a whole number from 1 on."""
    found = index(passes)
    if found is None or found < 1:
        raise ValueError(f"backward_passes_per_step={passes!r}: it must be a whole number above 0")
    return found


def add_mixin(optimizer: torch.optim.Optimizer, mixin: type[torch.optim.Optimizer]) -> None:
    """Replace its class by one of the same name, with the methods of ``added`` first."""
    base = type(optimizer)
    body = {name: getattr(base, name) for name in ("__module__", "__qualname__", "__doc__")}
    optimizer.__class__ = type(base.__name__, (mixin, base), body)


def original_class(optimizer: torch.optim.Optimizer) -> Any:
    """The class that the optimizer had before ``add_class``."""
    return type(optimizer).__mro__[2]


def reduce_unwrapped(optimizer: torch.optim.Optimizer) -> tuple[Any, ...]:
    """For ``__reduce_ex__``: copies and pickles are plain optimizers, outside of the job."""
    return object.__new__, (original_class(optimizer),), optimizer.__getstate__()

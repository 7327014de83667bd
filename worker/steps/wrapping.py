"""Validates an optimizer and wraps it in place, by adding a mixin to its class."""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from typing import Any

import torch

from gradsum.errors import UsageError
from gradsum.integers import index
from gradsum.worker.features.components import WrappedOptimizer
from gradsum.worker.features.conflicts import PIPELINE, Use
from gradsum.worker.steps.optimizer_wrappers import parameters_of


def require_model(model: torch.nn.Module | None) -> torch.nn.Module:
    """Return the model that ``cross_barrier`` needs, or raise UsageError if it is None."""
    if model is None:
        raise UsageError(
            "cross_barrier=True needs the model: its forward pass waits for delayed updates",
            hint="pass model=, or leave cross_barrier=False",
        )
    return model


_pipelined: weakref.WeakSet[torch.nn.Module | torch.optim.Optimizer] = weakref.WeakSet()


def mark_pipelined(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Record that a Pipeline trains ``model`` with ``optimizer``."""
    _pipelined.update((model, optimizer))


@PIPELINE.set_detector
def detect_pipelined(tensors: Iterable[torch.Tensor]) -> Use | None:
    """Return a Use if a Pipeline trains any of the tensors, else None."""
    keys = set(map(id, tensors)) if _pipelined else set()
    for owner in list(_pipelined):
        held = owner.parameters() if isinstance(owner, torch.nn.Module) else parameters_of(owner)
        if not keys.isdisjoint(map(id, held)):
            return Use()
    return None


def require_wrappable(optimizer: object) -> None:
    """Raise TypeError if ``DistributedOptimizer`` does not support ``optimizer``."""
    _require_optimizer(optimizer)
    if isinstance(optimizer, torch.optim.LBFGS):
        raise TypeError(
            "LBFGS cannot be distributed: its line search depends on each rank's own loss, so "
            "ranks would take different numbers of steps; use SGD or Adam"
        )


def require_unwrapped(optimizer: object) -> None:
    """Raise TypeError if this is not an optimizer, or UsageError if it is already wrapped."""
    _require_optimizer(optimizer)
    if hasattr(optimizer, "windows"):
        raise UsageError(
            "the optimizer is wrapped by DistributedOptimizer already",
            hint="pass a plain torch optimizer instead",
        )


def _require_optimizer(optimizer: object) -> None:
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise TypeError(f"{type(optimizer).__name__} is not a torch.optim.Optimizer")


def require_passes(passes: object) -> int:
    """Return ``backward_passes_per_step``, or raise ValueError if it is not a positive integer."""
    count = index(passes)
    if count is None or count < 1:
        raise ValueError(f"backward_passes_per_step={passes!r:.300}: it must be a positive integer")
    return count


def add_mixin(optimizer: torch.optim.Optimizer, mixin: type[torch.optim.Optimizer]) -> None:
    """Change the optimizer's class to a subclass of the same name that includes ``mixin``."""
    base = type(optimizer)
    body = {name: getattr(base, name) for name in ("__module__", "__qualname__", "__doc__")}
    optimizer.__class__ = type(base.__name__, (mixin, base), body)


def original_class(optimizer: torch.optim.Optimizer) -> Any:
    """Return the class that the optimizer had before ``add_mixin``."""
    return next(kind for kind in type(optimizer).__mro__[2:] if kind is not WrappedOptimizer)


def has_torch_step(kind: type[torch.optim.Optimizer]) -> bool:
    """Return whether an optimizer class has the ``step`` of one in ``torch.optim``."""
    return str(getattr(kind.step, "__module__", "")).startswith("torch.optim.")


def reduce_unwrapped(optimizer: torch.optim.Optimizer) -> tuple[Any, ...]:
    """Return a ``__reduce_ex__`` result that rebuilds the optimizer without its mixin."""
    return object.__new__, (original_class(optimizer),), optimizer.__getstate__()

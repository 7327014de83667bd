"""Records which models have passed through ``moe.shard``, also if each rank has all experts."""

from __future__ import annotations

from typing import Final

from torch.nn import Module

_MARK: Final = "_gradsum_is_sharded"


def mark_sharded(model: Module) -> None:
    """Record that the losses of ``model`` and of its copies cover the batches of all ranks."""
    vars(model)[_MARK] = True


def is_sharded(model: Module) -> bool:
    """Return whether ``mark_sharded`` was called for ``model`` or for a module within it."""
    return any(_MARK in vars(module) for module in model.modules())

"""Mixture-of-experts layers and expert parallelism."""

from __future__ import annotations

from typing import TypeVar

from torch import nn

from gradsum.worker.session.global_session import default
from gradsum.worker.training.moe.shard import shard_model
from gradsum.worker.training.moe.statistics import RoutingStats, stats

__all__ = ["RoutingStats", "shard", "stats"]

_Model = TypeVar("_Model", bound=nn.Module)


def shard(model: _Model, replicas: int = 1) -> _Model:
    """Split the experts of a model over all ranks.

    Call it on all ranks, before creating the optimizer. Afterwards all ranks must make every
    forward and backward pass, because tokens are sent to the ranks that hold their experts.
    Parameter names do not change. Hugging Face's balance loss is computed over the global batch.

    Args:
        model: The whole model: one from Hugging Face, or one with ``MoE`` layers. It can be on the
            meta device.
        replicas: The number of copies of each expert. It must divide the number of ranks.

    Returns:
        The same model, modified in place.

    Raises:
        UsageError: If the model has no experts, is already sharded, or already has an optimizer.
        MismatchError: If the ranks pass different experts or arguments.
    """
    shard_model(default.get(), model, replicas)
    return model

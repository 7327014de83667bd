"""Wraps a model for data-parallel training."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from benchmarks.harness.spec import Spec
from gradsum.torch import attach
from gradsum.worker.public import wrappers


def shard_model(model: nn.Sequential, lr: float) -> tuple[nn.Module, Any]:
    """Return the model under FSDP2, with a unit for each block, and its SGD optimizer."""
    from torch.distributed.fsdp import fully_shard  # slow to import, and few jobs need it

    for module in (*model, model):
        fully_shard(module)
    return model, torch.optim.SGD(model.parameters(), lr=lr)


def distribute_model(spec: Spec, model: nn.Module, lr: float) -> tuple[nn.Module, Any]:
    """Return the model and its SGD optimizer, wrapped for the job's system and front end."""
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    if spec.system == "gloo" or spec.front_end == "backend":
        return nn.parallel.DistributedDataParallel(model), optimizer
    if spec.front_end == "attach":
        return attach(nn.parallel.DistributedDataParallel(model, init_sync=False)), optimizer
    if spec.front_end == "cross_barrier":
        return model, wrappers.DistributedOptimizer(optimizer, model=model, cross_barrier=True)
    return model, wrappers.DistributedOptimizer(optimizer, model.named_parameters())

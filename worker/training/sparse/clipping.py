"""Lets ``gradsum.clip_grad_norm_`` clip sparse gradients, which torch's function rejects."""

from __future__ import annotations

from collections.abc import Iterable

import torch

from gradsum.worker.calls.client import Client
from gradsum.worker.training.sharded.clip_grad import _synchronize


def expose_values(
    client: Client, parameters: torch.Tensor | Iterable[torch.Tensor]
) -> list[torch.Tensor]:
    """Wait for the averaged gradients, and return parameters that all have dense ones.

    A parameter with a sparse gradient is replaced by a tensor whose ``.grad`` shares memory with
    the coalesced values. Clipping of a split model handles sparse gradients itself.
    """
    parameters = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
    if client.split:
        return parameters
    _synchronize(client, parameters)
    exposed = []
    for parameter in parameters:
        if parameter.grad is None or not parameter.grad.is_sparse:
            exposed.append(parameter)
            continue
        parameter.grad = parameter.grad.coalesce()
        values = parameter.grad._values()
        if values.numel():
            exposed.append(values.detach())
            exposed[-1].grad = values
    return exposed

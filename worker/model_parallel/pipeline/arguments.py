"""Checks and resolves the model, device and example that ``Pipeline`` is given."""

from __future__ import annotations

import logging
from typing import Any

import torch
from torch import Tensor, nn

from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.elastic.checkpoint.state_dict import unwrap_model
from gradsum.worker.features.conflicts import PIPELINE, require_compatible
from gradsum.worker.model_parallel.pipeline.chain import Batch
from gradsum.worker.model_parallel.pipeline.microbatches import (
    Microbatches,
    is_empty,
    list_tensors,
    parse_batch,
)
from gradsum.worker.tensors import accelerators

_log = logging.getLogger("gradsum.worker")


def check_model(client: Client, model: nn.Module, pretrained: object) -> None:
    """Raise an error unless a pipeline can cut ``model``."""
    if not isinstance(model, nn.Module):
        raise TypeError(f"model must be a torch.nn.Module, got {type(model).__name__}")
    if unwrap_model(model) is not model:
        raise UsageError(
            "Pipeline cannot cut a model inside DistributedDataParallel or torch.compile",
            hint="pass the plain model",
        )
    require_compatible(PIPELINE, client.features, model.parameters())
    for name, module in model.named_modules():
        if hasattr(module, "global_batch") and hasattr(module, "experts"):
            raise UsageError(
                f"Pipeline does not support gradsum.moe.MoE layers such as {name!r}: their "
                "capacity and balance loss need all layers and the whole batch",
                hint="split the model with gradsum.moe.shard() instead",
            )
    if pretrained is None and any(parameter.is_meta for parameter in model.parameters()):
        raise UsageError("the model is on the meta device", hint="pass pretrained= to load weights")


def choose_device(client: Client, model: nn.Module, device: Any) -> torch.device:
    """Resolve ``device``. Unlike "auto", the default uses no accelerator but a CUDA GPU."""
    is_auto = isinstance(device, str) and device == "auto"
    if device is None or is_auto:
        device = next((p.device for p in model.parameters() if not (p.is_cpu or p.is_meta)), None)
    if device is None:
        kind = "cuda" if torch.cuda.is_available() else accelerators.find_accelerator_type()
        if kind == "cuda" or (kind and is_auto):
            count = accelerators.get_module(kind).device_count()
            device = f"{kind}:{client.session.local_rank % count}"
        elif kind and client.session.local_rank == 0:
            _log.warning("Pipeline trains on the CPU; to use the %s, pass device='auto'", kind)
    return torch.empty(0, device="cpu" if device is None else device).device


def leaves_device_open(model: nn.Module, device: Any) -> bool:
    """Return whether neither ``device`` nor the model's place decides the device of the stage."""
    is_given = device is not None and not (isinstance(device, str) and device == "auto")
    return not is_given and all(p.is_cpu or p.is_meta for p in model.parameters())


def parse_example(example: Any) -> list[Batch]:
    """Return the non-empty batches of ``example``."""
    given = example if isinstance(example, Microbatches) else [example]
    batches = [batch for batch in map(parse_batch, given) if not is_empty(batch)]
    if not batches:
        raise UsageError("the example is empty", hint="pass the arguments of a typical step()")
    return batches


def find_largest(batches: list[Batch]) -> Batch:
    """Return the last batch with the most elements."""
    return max(
        batches[::-1], key=lambda batch: sum(map(Tensor.numel, list_tensors(batch).values()))
    )

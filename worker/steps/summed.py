"""Finds the parameters whose gradients gradsum's own API sums, so that their replicas are equal."""

from __future__ import annotations

import weakref
from typing import Any

import torch

from gradsum.worker.calls.client import Client
from gradsum.worker.compat.ddp import get_ignored_names
from gradsum.worker.compat.fsdp import list_shards
from gradsum.worker.features.components import LocalStepper
from gradsum.worker.features.conflicts import WAVES
from gradsum.worker.steps.optimizer_wrappers import parameters_of
from gradsum.worker.steps.parallel_models import ParallelModels
from gradsum.worker.tensors.holders import find_holders


class Replicas:
    """What a job knows of its replicas, besides its wrapped optimizers and ``ParallelModels``.

    Attributes:
        sharded: The attached modules of FSDP2.
        stepped_locally: The models for which the script has taken a step inside ``no_sync()``.
        have_drifted: Whether the last comparison before a save has failed.
    """

    def __init__(self) -> None:
        self.sharded: weakref.WeakSet[Any] = weakref.WeakSet()
        self.stepped_locally: weakref.WeakSet[torch.nn.Module] = weakref.WeakSet()
        self.have_drifted = False


def list_attached(client: Client) -> list[torch.Tensor]:
    """Return the parameters of the attached models, and of gradsum's DistributedDataParallel."""
    features = client.features
    shards = [p for module in features.get(Replicas).sharded for _, p in list_shards(module)]
    return shards + [p for model in features.get(ParallelModels).models for p in model.parameters()]


def list_local(client: Client) -> list[torch.Tensor]:
    """Return the parameters for which ranks take local steps."""
    steppers = client.features.select(LocalStepper)
    return [parameter for stepper in steppers for parameter in parameters_of(stepper.optimizer)]


def find_summed(client: Client) -> set[int]:
    """Return the IDs of the trainable parameters that every step must leave equal."""
    if WAVES in client.features.announced:
        return set()
    wrapped = [p for each in client.optimizers() if each.windows for p in parameters_of(each)]
    summed = {id(p) for p in (*wrapped, *list_attached(client)) if p.requires_grad}
    by_hand = [p for m in client.features.get(Replicas).stepped_locally for p in m.parameters()]
    return summed.difference(map(id, list_local(client)), map(id, by_hand))


def find_own(model: torch.nn.Module) -> set[int]:
    """Return the IDs of the parameters that a model declares to be each rank's own."""
    if not (ignored := get_ignored_names(model)):
        return set()
    aliases = model.named_parameters(remove_duplicate=False)
    own = [p for name, p in aliases if name in ignored or f".{name}" in ignored]
    # Split tensors are hidden from DDP in the same way, and gradsum keeps them equal.
    return {id(p) for p, held in zip(own, find_holders(own), strict=True) if not held}

"""Finds parameters of the model that are trained during local steps, but never synchronized.

A trainable parameter outside of the block's optimizer is no error in itself: it may never change,
or be kept equal by DDP. So ranks compare such parameters in each round. It is an error if they
differ after a backward pass has reached one of them and its value has changed.
"""

from __future__ import annotations

import functools
from typing import Any

import torch

from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.modules import plain_name
from gradsum.worker.data_parallel.local_sgd.replicas import digest
from gradsum.worker.data_parallel.local_sgd.synchronizer import reshard
from gradsum.worker.data_parallel.optimizer.gradients import Gradients
from gradsum.worker.features.components import LocalStepper
from gradsum.worker.steps.tracker import parameters_of
from gradsum.worker.steps.weights import to_local
from gradsum.worker.tensors.checksums import compute_checksum


class UncoveredParameters:
    """Watches the trainable parameters of a model that no synchronized optimizer holds."""

    def __init__(
        self, client: Client, model: torch.nn.Module | None, optimizer: torch.optim.Optimizer
    ) -> None:
        self._client = client
        self._model = model
        self._optimizer = optimizer
        self._initial: dict[str, list[int]] = {}  # checksums
        self._hooks: list[Any] = []
        self._reached: set[str] = set()  # by a backward pass

    def compute_fingerprint(self) -> int:
        """Return a hash of their values. If there are any, this synchronizes the device."""
        if self._find_parameters():
            reshard(self._model)  # the optimizers hold the shards, not the gathered weights
        checksums = {}
        for name, parameter in self._find_parameters().items():
            checksums[name] = _compute_checksum(parameter)
            if name not in self._initial:
                self._initial[name] = checksums[name]
                hook = functools.partial(_add_name, self._reached, name)
                register: Any = parameter.register_post_accumulate_grad_hook
                self._hooks.append(register(hook))
        return digest(repr(checksums).encode()) if checksums else 0

    def refuse_trained(self) -> None:
        """Raise UsageError if this rank has trained any. Call it if the fingerprints differ."""
        trained = [
            name
            for name, parameter in self._find_parameters().items()
            if name in self._reached and _compute_checksum(parameter) != self._initial[name]
        ]
        if trained:
            raise UsageError(
                f"rank {self._client.session.rank} trains {len(trained)} parameters of the model "
                "that are not in the optimizer of LocalSGD or DiLoCo, so they are never averaged "
                f"and differ between ranks: {', '.join(map(repr, trained[:5]))}",
                tensor=trained[0],
                hint="enter one block for each optimizer, as in `with gradsum.LocalSGD(model, "
                "muon, 20), gradsum.LocalSGD(model, adam, 20):`; to keep parameters per rank, "
                "pass a module without them as the model",
            )

    def close(self) -> None:
        """Remove the autograd hooks."""
        while self._hooks:
            self._hooks.pop().remove()

    def _find_parameters(self) -> dict[str, torch.Tensor]:
        if self._model is None:
            return {}
        steppers = self._client.features.select(LocalStepper)
        optimizers = [self._optimizer, *(stepper.optimizer for stepper in steppers)]
        held = {parameter for inner in optimizers for parameter in parameters_of(inner)}
        owners = [owner for owner in self._client.features.select(Gradients) if not owner.passive]
        return {
            plain_name(name): p
            for name, p in self._model.named_parameters()
            if p.requires_grad and p not in held and not any(o.holds({id(p)}) for o in owners)
        }


def _add_name(names: set[str], name: str, _parameter: torch.Tensor) -> None:
    names.add(name)


def _compute_checksum(parameter: torch.Tensor) -> list[int]:
    """Return a checksum of all elements, since a sparse update may change only a few."""
    return compute_checksum(to_local(parameter)).tolist()

"""Refuses the first step of a model that torch replicates or shards only within a node.

It does not attach the model itself, since that is collective, and local steps may yet follow.
"""

from __future__ import annotations

import functools
import weakref
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.ddp import list_replicated
from gradsum.worker.compat.fsdp import is_sharded_by_torch
from gradsum.worker.features.components import LocalStepper, Resource
from gradsum.worker.steps.bypass import MAX_COMPRESSION, name_frameworks
from gradsum.worker.steps.events import is_probe_step
from gradsum.worker.steps.models import find_model, list_modules
from gradsum.worker.steps.optimizer_wrappers import parameters_of
from gradsum.worker.steps.outcomes import Outcomes
from gradsum.worker.steps.summed import list_attached, list_local
from gradsum.worker.steps.traffic import MAX_SCALAR

_checks: list[AttachCheck] = []  # that of the process-wide session, while it is open


class AttachCheck(Resource):
    """Inspects each optimizer before its first step, and again when local steps begin or end."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._accepted: weakref.WeakKeyDictionary[Optimizer, tuple[int, int]]
        self._accepted = weakref.WeakKeyDictionary()
        self._prefixes: set[str] = set()  # of the sums that front ends have made
        _checks[:] = [self]
        _install_hook()

    def close(self) -> None:
        self.abort()

    def abort(self) -> None:
        if self in _checks:
            _checks.clear()

    def require_sums(self, optimizer: Optimizer) -> None:
        """Raise UsageError if the optimizer is about to train a model for each node."""
        steppers = self._client.features.select(LocalStepper)
        setup = len(optimizer.param_groups), len(steppers)
        if self._accepted.get(optimizer) == setup or is_probe_step(optimizer):
            return
        self._prefixes.update(f"{stepper.name}." for stepper in steppers)
        if (outcomes := self._client.features.find(Outcomes)) is not None:
            self._prefixes.update(f"{check.name}/" for check in outcomes.checks)
        unsummed = self._list_unsummed(optimizer)
        if unsummed and not self._sums_by_hand(unsummed):
            raise UsageError(
                f"the gradients of the optimizer {type(optimizer).__name__} are not summed between "
                "nodes, so each node would train its own weights: after init_node_group(), DDP "
                "and FSDP stay within a node",
                hint="call gradsum.torch.attach(model) for each DDP or FSDP2 model before its "
                "first backward pass; to train a model for each node, or to average weights by "
                f"hand, set GRADSUM_DRIFT=off{name_frameworks()}",
            )
        self._accepted[optimizer] = setup

    def _list_unsummed(self, optimizer: Optimizer) -> list[torch.Tensor]:
        """Return its parameters that torch keeps equal within this node, and nothing beyond it."""
        client = self._client
        local = set(map(id, list_local(client)))
        wrapped = {id(p) for each in client.optimizers() for p in parameters_of(each)}
        covered = wrapped.union(local, map(id, list_attached(client)))
        others = [p for p in parameters_of(optimizer) if p.requires_grad and id(p) not in covered]
        if not others:
            return []
        ddps = [module for module in list_modules() if isinstance(module, DistributedDataParallel)]
        models = [[p for _, p in list_replicated(ddp)[0]] for ddp in ddps]
        if shards := [p for p in others if is_sharded_by_torch(p)]:
            model = find_model(shards)
            rest = () if model is None else model.parameters()
            models.append([*shards, *filter(is_sharded_by_torch, rest)])
        # A script that takes local steps for a part of a model may keep the rest on each node.
        apart = {id(p) for model in models if local.isdisjoint(map(id, model)) for p in model}
        return [p for p in others if id(p) in apart]

    def _sums_by_hand(self, parameters: list[torch.Tensor]) -> bool:
        """Return whether the script's own sums so far are large enough to be these gradients."""
        summed = self._client.count_bytes(MAX_SCALAR, tuple(self._prefixes), with_broadcasts=False)
        return summed * MAX_COMPRESSION > sum(parameter.numel() for parameter in parameters)


@functools.cache
def _install_hook() -> None:
    register_optimizer_step_pre_hook(_before_step)


def _before_step(optimizer: Optimizer, *_: Any) -> None:
    if not torch.compiler.is_dynamo_compiling():
        for check in _checks:
            check.require_sums(optimizer)

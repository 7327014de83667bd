"""Warns once if a job trains while its gradients do not go through the service.

The bytes that a rank moves after its first step are compared with the size of its gradients, so
any way to sum them is accepted. That nothing is summed remains a guess, since a script may average
its weights later. It is not reported for an unedited script, or if replicas are allowed to differ.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

import torch
import torch.distributed as dist
from torch.optim import Optimizer

from gradsum.strict import fail_if_strict
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.fsdp import is_sharded_by_torch
from gradsum.worker.compat.tensors import get_sparse_values
from gradsum.worker.features import conflicts
from gradsum.worker.features.nodes import Node
from gradsum.worker.steps.optimizer_wrappers import parameters_of
from gradsum.worker.steps.outcomes import OutcomeCheck, Outcomes, spans_nodes
from gradsum.worker.steps.traffic import MAX_SCALAR, traffic
from gradsum.worker.steps.weights import to_local

_LOG = logging.getLogger("gradsum.worker")

MIN_STEPS: Final = 3
LOCAL_STEPS: Final = 32
"""Steps without a sum that are accepted, since a script may average its weights by hand."""
SLOW_STEPS: Final = 10
SLOW_SECONDS: Final = 10.0
"""After this time, only SLOW_STEPS are accepted."""
MAX_COMPRESSION: Final = 100
"""Gradient elements for each byte sent, above which the bytes cannot have been gradients."""

_FRONT_ENDS: Final = {
    conflicts.DDP,
    conflicts.LOCAL_STEPS,
    conflicts.PIPELINE,
    conflicts.SPLIT,
    conflicts.TABLES,
    conflicts.TORCH_DDP,
}
_CHECKED: Final = {conflicts.DDP, conflicts.TORCH_DDP, conflicts.FSDP}
"""The front ends that have an OutcomeCheck between nodes, which knows what they have summed."""
_UNATTACHED: Final = (
    "the gradients of the optimizer {name} on rank {rank} were not summed between nodes in {steps} "
    "steps, so each node trains its own weights: after init_node_group(), torch.distributed stays "
    "within a node; unless that is intended, call gradsum.torch.attach(model) for each DDP or "
    "FSDP2 model and run the forward pass through it, or use gradsum.DistributedOptimizer"
)
_FRAMEWORKS: Final = {
    "transformers.trainer": "; for the Trainer or TRL, use gradsum.huggingface.elastic(Trainer)",
    "lightning.pytorch pytorch_lightning": (
        "; Lightning cannot be elastic: omit init_node_group(), and start it with gradsum run"
    ),
}
_OWN_BACKEND: Final = (
    "the gradients bypass the service: torch.distributed runs on its own backend; add "
    "--override-backend, call gradsum.torch.attach(model), or use gradsum.DistributedOptimizer"
)
_UNWRAPPED: Final = (
    "the gradients of the optimizer {name} were not summed in {steps} steps, so each rank trains "
    "its own weights; unless that is intended, wrap it in gradsum.DistributedOptimizer, or call "
    "the model through DistributedDataParallel"
)


class BypassCheck:
    """Watches the first steps of the optimizers that are not wrapped, on rank 0 and joiners."""

    def __init__(self, client: Client) -> None:
        self._client = client
        session = client.session
        is_watched = session.rank == 0 or (session.outside and not session.settings.local_rank)
        self._is_done = not is_watched or (session.size == 1 and not session.elastic)
        self._before, self._served = replace(traffic), 0
        self._broadcast: set[int] = set()  # addresses
        self._elements: dict[int, int] = {}  # of each gradient, by the ID of its parameter
        self._replicas: dict[int, str] = {}  # the optimizer's name, for broadcast parameters
        self._name = ""
        self._summed: set[int] = set()  # IDs of parameters, as in the next
        self._stepped: set[int] = set()
        self._prefixes: set[str] = set()  # of the sums of other parameters
        self._is_sharded = self._has_own_backend = False

    def note_broadcast(self, tensors: Iterable[torch.Tensor]) -> None:
        """Remember tensors that the script wants to be equal on all ranks."""
        if not self._is_done:
            self._broadcast.update(filter(None, map(_find_address, tensors)))

    def inspect_optimizer(self, optimizer: Optimizer, steps: int) -> None:
        """Record the gradients that an optimizer has just applied, if it is early in the job."""
        if self._is_done or steps > MIN_STEPS or self._has_front_end():
            return
        self._has_own_backend = _has_own_backend()
        wrapped = {id(p) for other in self._client.optimizers() for p in parameters_of(other)}
        self._stepped.update(wrapped, map(id, parameters_of(optimizer)))
        self._summed.update(*(check.list_trained() for check in self._list_checks()))
        wrapped.update(*(check.summed for check in self._list_checks()))
        for parameter in parameters_of(optimizer):
            if id(parameter) in wrapped or (grad := parameter.grad) is None:
                continue
            stored = get_sparse_values(grad) if grad.is_sparse else to_local(grad)
            self._elements[id(parameter)] = stored.numel()
            self._name = type(optimizer).__name__
            self._is_sharded |= is_sharded_by_torch(parameter)
            if _find_address(parameter) in self._broadcast:
                self._replicas[id(parameter)] = self._name

    def check_steps(self, steps: int, seconds: float, *, is_last: bool = False) -> None:
        """Warn if the ``steps`` so far, which took ``seconds``, show a bypass."""
        if self._is_done:
            return
        if steps == 1:
            self._prefixes = {f"{check.name}/" for check in self._list_checks()}
            self._before, self._served = replace(traffic), self._count_served()
        is_last |= steps > (SLOW_STEPS if seconds > SLOW_SECONDS else LOCAL_STEPS)
        if not is_last or steps < MIN_STEPS:
            return
        self._is_done = True
        if message := self._find_cause(steps):
            name = next(iter(self._replicas.values()), self._name)
            text = message.format(name=name, steps=steps, rank=self._client.session.rank)
            if message != _OWN_BACKEND:  # which sums them by other means
                fail_if_strict(text)
            _LOG.warning("%s", text)

    def _has_front_end(self) -> bool:
        return not self._list_unchecked().isdisjoint(_FRONT_ENDS)

    def _list_unchecked(self) -> set[conflicts.Feature]:
        features = self._client.features
        return features.announced - _CHECKED if features.find(Outcomes) else features.announced

    def _list_checks(self) -> list[OutcomeCheck]:
        outcomes = self._client.features.find(Outcomes)
        return [] if outcomes is None else list(outcomes.checks)

    def _count_served(self) -> int:
        """Return the bytes so far that may have been the watched gradients."""
        return self._client.count_bytes(MAX_SCALAR, tuple(self._prefixes))

    def _find_cause(self, steps: int) -> str | None:
        for check in self._list_checks():  # its first pass may have followed a local warm-up
            self._elements = {i: n for i, n in self._elements.items() if i not in check.summed}
        if self._has_front_end():
            return None
        if self._summed - self._stepped:  # the optimizer may have copies, such as master weights
            return None
        client, before = self._client, self._before
        served = self._count_served() - self._served
        summed = max(served, traffic.all_reduced - before.all_reduced)
        elements = sum(self._elements.values())
        if not elements:
            return None
        if not self._list_unchecked().isdisjoint((conflicts.FSDP, conflicts.ALL_REDUCES)):
            return None
        moved = summed + traffic.exchanged - before.exchanged
        # Sums of gradients that are as small as metrics have not been counted.
        if moved * MAX_COMPRESSION >= elements or (
            max(self._elements.values()) * 2 <= MAX_SCALAR
            and client.count_sums() >= steps * len(self._elements)
        ):
            return None
        settings = client.session.settings
        if client.features.find(Node) is not None and spans_nodes(client):
            return None if settings.drift == "off" else _UNATTACHED + name_frameworks()
        if conflicts.OPTIMIZER in client.features.announced:  # a second one may be meant as local
            wrapped = {id(p) for other in client.optimizers() for p in parameters_of(other)}
            if not wrapped or self._replicas.keys() <= wrapped:
                return None
        if self._has_own_backend:
            return _OWN_BACKEND
        is_unedited = (settings.drop_in or settings.override_backend) and not self._replicas
        return None if self._is_sharded or is_unedited or settings.drift == "off" else _UNWRAPPED


def name_frameworks() -> str:
    """Return the remedies for the imported frameworks, to follow a hint about ``attach``."""
    return "".join(
        text for names, text in _FRAMEWORKS.items() if sys.modules.keys() & names.split()
    )


def _has_own_backend() -> bool:
    world = dist.group.WORLD if dist.is_available() else None
    return world is not None and world.size() > 1 and type(world) is dist.ProcessGroup


def _find_address(tensor: torch.Tensor) -> int:
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout == torch.strided
    return tensor.data_ptr() if is_plain else 0

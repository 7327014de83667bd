"""Drift checks for the models that torch replicates: DistributedDataParallel (DDP) and FSDP2.

A step of DDP begins with a forward pass, for which torch has no hook that stays out of copies and
pickles, and ends with the first all-reduce of the backward pass. The clock counts all-reduces,
which a rank inside ``join()`` makes, too. A node that joins a running job has missed these counts,
and is compared by the checks of its State instead.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import torch

from gradsum.worker.calls.client import Client
from gradsum.worker.compat import patches
from gradsum.worker.compat.autograd import is_in_backward
from gradsum.worker.compat.ddp import find_hook_group, get_comm_hooks
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.fsdp import list_shards
from gradsum.worker.steps.drift import DriftCheck, is_enabled
from gradsum.worker.tensors.accelerators import is_capturing

_AVERAGING_HOOKS: Final = tuple(
    f"torch.distributed.algorithms.ddp_comm_hooks.{name}"
    for name in ("default_hooks", "powerSGD_hook")
)
"""With other communication hooks, as for post-local SGD, replicas may differ on purpose."""


@dataclass(eq=False)
class _Model:
    """A replicated model, or a part of one. It gets its check at its first all-reduce."""

    owner: weakref.ref[Any]
    check: DriftCheck | None = None
    steps: int = 0


class GroupChecks:
    """The drift checks of the models that are replicated through one series of all-reduces.

    Args:
        name: Identifies the series on all its ranks.
    """

    def __init__(self, client: Client, name: str) -> None:
        self._client = client
        self._name = name
        self._enabled = is_enabled(client) and not client.session.outside
        self._clock = self._count = 0
        self._models: weakref.WeakKeyDictionary[Any, _Model] = weakref.WeakKeyDictionary()
        self._begun: list[weakref.ref[_Model]] = []  # their next backward pass synchronizes

    def follow(self, owner: object) -> None:
        """Check a DDP model, or those of a process group that have no checks of their own."""
        if self._enabled:
            _followed[owner] = self
            patches.DDP_BEGIN_STEP.install(_before_forward)

    def begin_forward(self, ddp: Any) -> None:
        """Record that a DDP model starts a forward pass with gradients."""
        model = self._models.get(ddp) or self._models.setdefault(ddp, _Model(weakref.ref(ddp)))
        synchronizes = ddp.require_backward_grad_sync
        if model.check is not None:
            model.check.begin_step(accumulates=not synchronizes)
        self._begun = [reference for reference in self._begun if reference() is not model]
        if synchronizes:
            self._begun.append(weakref.ref(model))

    def count_all_reduce(self) -> None:
        """Advance the clock. In a backward pass, this ends the steps that have begun."""
        self._clock += 1
        if not self._begun or not is_in_backward():
            return
        begun, self._begun = self._begun, []
        for model in filter(None, [reference() for reference in begun]):
            model.steps += 1
            if (
                model.steps == 1
                and (ddp := model.owner()) is not None
                and _keeps_replicas_equal(ddp)
            ):
                model.check = DriftCheck(self._client, self._next_name(), ddp.module)
                model.check.follow_optimizers()
                model.check.begin_step()
            if model.check is not None:
                model.check.end_step(self._clock, model.steps)

    def count_shard_reduction(self, owner: Any) -> None:
        """Record that FSDP averages the gradients of a module or parameter group over replicas."""
        if not self._enabled:
            return
        model = self._models.get(owner) or self._models.setdefault(
            owner, _Model(weakref.ref(owner))
        )
        if model.check is None:
            named = list_shards(owner)
            name, subject = self._next_name(), f"{self._name} shards"
            model.check = DriftCheck(self._client, name, None, named.copy, subject=subject)
            model.check.follow_optimizers()
        model.steps += 1
        model.check.begin_step()
        model.check.end_step(model.steps, model.steps)

    def _next_name(self) -> str:
        self._count += 1
        return f"{self._name}/{self._count}"


_followed: Final[weakref.WeakKeyDictionary[Any, GroupChecks]] = weakref.WeakKeyDictionary()
_listeners: weakref.WeakKeyDictionary[Any, list[Callable[[Any], None]]]
_listeners = weakref.WeakKeyDictionary()


def watch_forwards(owner: Any, listener: Callable[[Any], None]) -> None:
    """Call ``listener`` when a DDP model, or one of a group, starts a pass with gradients."""
    _listeners.setdefault(owner, []).append(listener)
    patches.DDP_BEGIN_STEP.install(_before_forward)


def _is_capturing(ddp: Any) -> bool:
    return ddp.device_type != "cpu" and is_capturing(ddp.device)


@untraced
def _before_forward(original: Callable[..., Any], ddp: Any) -> Any:
    if torch.is_grad_enabled():
        for owner in find_hook_group(ddp), ddp:
            if owner is None:  # the default group has been destroyed
                continue
            for listener in _listeners.get(owner, ()):
                listener(ddp)
        checks = _followed.get(ddp) or _followed.get(ddp.process_group)
        if checks is not None and not _is_capturing(ddp):
            checks.begin_forward(ddp)
    return original(ddp)


def _keeps_replicas_equal(ddp: Any) -> bool:
    modules = [getattr(hook, "__module__", "") for hook, _ in get_comm_hooks(ddp)]
    swaps_weights = getattr(ddp, "mixed_precision", None) is not None  # on a stream of its own
    return not swaps_weights and all(module in _AVERAGING_HOOKS for module in modules)

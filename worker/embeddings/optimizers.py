"""Observes the steps of the script's optimizers, which see only their anchors."""

from __future__ import annotations

import functools
import gc
import logging
from collections import Counter
from typing import Any, Final

from torch import Tensor, optim
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from gradsum.errors import UsageError
from gradsum.strict import warn_of_result
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.data_parallel.optimizer.gradients import Gradients
from gradsum.worker.steps.tracker import parameters_of
from gradsum.worker.tensors import anchors

_IDLE_HINT: Final = (
    "put its parameters() in an optimizer that steps, even if it has its own optimizer= and lr=, "
    "or call requires_grad_(False)"
)
_SEARCH_AFTER: Final = 2  # steps of one optimizer that pass over a table with a gradient
_WARN_AFTER: Final = 100  # backward passes without a step of any optimizer
_log = logging.getLogger("gradsum.worker")


def find_group(optimizer: Optimizer, anchor: Tensor) -> dict[str, Any]:
    """Return the parameter group of an anchor, or an empty one."""
    return next((g for g in optimizer.param_groups if any(p is anchor for p in g["params"])), {})


@functools.cache
def install_hooks() -> None:
    """Observe the steps of all optimizers. Call this after creating a StepTracker."""
    register_optimizer_step_pre_hook(_before_step)
    register_optimizer_step_post_hook(_after_step)


@untraced
def _before_step(
    optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    """Look at the anchors' gradients once they are final, which is after any closure."""
    is_sparse = isinstance(optimizer, optim.SparseAdam)
    is_positional = len(args) > 1 and callable(args[1])  # args[0] is the optimizer
    closure = args[1] if is_positional else kwargs.get("closure")
    if not is_sparse and not callable(closure):
        return None
    if not (tables := anchors.find_tables(parameters_of(optimizer))):
        return None

    def finish_gradients() -> Any:
        loss = closure() if callable(closure) else None
        for table in tables:
            table.note_changes()
            if is_sparse:  # it rejects dense gradients
                table.hide_anchor_gradient()
        return loss

    if is_positional:
        return (args[0], finish_gradients, *args[2:]), kwargs
    if callable(closure):
        return args, kwargs | {"closure": finish_gradients}
    finish_gradients()
    return None


@untraced
def _after_step(optimizer: Optimizer, *_: object) -> None:
    for table in anchors.list_tables():
        table.restore_anchor_gradient()
        table.idle.count_step(optimizer, table.anchor)


class IdleCheck:
    """Reports a table whose gradients no optimizer applies.

    It is an error if the script has given the table a rule or a rate, but no optimizer that could
    ever apply it. Any other table may be left out on purpose, like an ``nn.Embedding``.
    """

    def __init__(self, client: Client, name: str, has_rule: bool) -> None:
        self._client = client
        self._name = name
        self._must_step = has_rule  # until its first step, or until its optimizer is found
        self._passes = 0
        self._has_seen_step = False  # of any optimizer
        self._missed: Counter[int] = Counter()  # steps by optimizer, since the first gradient

    def count_pass(self, anchor: Tensor) -> None:
        """Count a backward pass that has reached the table."""
        self._passes += 1
        if self._has_seen_step and not self._must_step:
            return
        for owner in self._client.features.select(Gradients):  # cross_barrier runs no step hooks
            if owner.windows:
                self._has_seen_step = True
                if self._passes > _SEARCH_AFTER:
                    self._require_optimizer(owner, anchor)
        if self._passes == _WARN_AFTER and not self._has_seen_step:
            text = "table %r does not train, since no optimizer has stepped in %d passes: %s"
            warn_of_result(_log, text, self._name, _WARN_AFTER, _IDLE_HINT)

    def count_step(self, optimizer: Optimizer, anchor: Tensor) -> None:
        """Count the step of any optimizer."""
        self._has_seen_step = True
        if self._must_step and self._passes and anchor.requires_grad:
            self._missed[id(optimizer)] += 1
            if self._missed[id(optimizer)] == _SEARCH_AFTER:
                self._require_optimizer(optimizer, anchor)

    def mark_step(self) -> None:
        """Record a step of the table."""
        self._has_seen_step = True
        self._must_step = False

    def _require_optimizer(self, cause: object, anchor: Tensor) -> None:
        """Search the heap once, since torch tells nobody of an optimizer before it steps."""
        if not self._must_step:
            return
        self._must_step = False
        # The search misses the objects that gc.freeze() has hidden.
        if anchor not in _find_optimized() and any(obj is cause for obj in gc.get_objects()):
            raise UsageError(
                f"table {self._name!r} does not train, since its anchor is in no optimizer",
                tensor=self._name,
                hint=_IDLE_HINT,
            )


def _find_optimized() -> set[Tensor]:
    """Return the parameters of all optimizers, including those that have not stepped yet."""
    optimizers = (obj for obj in gc.get_objects() if issubclass(type(obj), Optimizer))
    groups = (group for obj in optimizers for group in vars(obj).get("param_groups", ()))
    return {parameter for group in groups for parameter in group["params"]}

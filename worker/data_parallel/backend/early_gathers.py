"""Keeps unconfirmed gathers within their backward pass, and away from optimizers.

In a backward pass, a gather of FSDP or ZeRO-3 returns once its last kernel has been launched, so
that the next layer's kernels can be launched too. If a neighbor dies, that kernel is aborted, and
later gradients are invalid. So the pass ends only after its gathers have been confirmed, and an
optimizer waits for that too if it steps in a hook, or after the pass has raised.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Final

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from gradsum.worker.compat.autograd import call_after_backward
from gradsum.worker.compat.dispatch import hidden_from_modes
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.data_parallel.backend.runtime_errors import raises_runtime_errors
from gradsum.worker.data_parallel.backend.work import NO_TIMEOUT, CarriedWork
from gradsum.worker.data_parallel.sharded.confirmations import Confirmations
from gradsum.worker.tensors.lanes import Lanes

_numbers: Final = itertools.count()
_unconfirmed: Final[dict[int, Confirmations]] = {}
"""The group of each gather for which no thread of the script has waited, or which has failed."""


class LaunchedWork(CarriedWork):
    """The Work of a gather whose kernels are on the current stream. Only streams wait for it."""

    def __init__(self, what: str, outputs: list[torch.Tensor], lanes: Lanes) -> None:
        super().__init__(what, outputs)
        self._lanes = lanes
        self._end = lanes.record_event()
        self.complete(None)

    def call_when_received(self, callback: Callable[[], object]) -> bool:
        self._reader = callback
        return True

    @hidden_from_modes
    def wait(self, timeout: timedelta = NO_TIMEOUT) -> bool:
        self._lanes.wait_event(self._end)
        if (reader := self._reader) is not None:
            self._reader = None
            reader()
            self._end = self._lanes.record_event()  # another stream may overwrite what it reads
        return True

    def is_completed(self) -> bool:
        return self._end.done()

    def follow_outputs(self) -> torch.futures.Future[Any]:
        self.wait()  # the future follows the current stream
        return super().follow_outputs()


def guard_gather(confirmations: Confirmations) -> None:
    """Make the running backward pass and all optimizers wait for a group's newest gather."""
    _install_step_hook()
    _unconfirmed[next(_numbers)] = confirmations
    call_after_backward(_require_gathers)


def forget_gathers(confirmations: Confirmations) -> None:
    """Stop waiting for the gathers of a group that has been destroyed."""
    for number, owner in _unconfirmed.copy().items():
        if owner is confirmations:
            _unconfirmed.pop(number, None)


@untraced
@raises_runtime_errors
def _require_gathers() -> None:
    for number, confirmations in _unconfirmed.copy().items():
        confirmations.require_all()
        _unconfirmed.pop(number, None)


@functools.cache
def _install_step_hook() -> None:
    register_optimizer_step_pre_hook(_before_step)


def _before_step(optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
    if _unconfirmed:  # Dynamo can trace this test, so a compiled step keeps its single graph
        _require_gathers()

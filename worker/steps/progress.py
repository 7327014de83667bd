"""Counts a worker's optimizer steps for monitoring, whichever front end the script uses.

The protocol's own steps are fence points, of which a training step may have any number.

Optimizers that take turns share a step: the next one begins when any of them steps again. An
optimizer is identified by its type and first parameter, since DeepSpeed steps one optimizer once
for each group, and some scripts create a new one for each step.
"""

from __future__ import annotations

import functools
import os
import sys
import time
from collections.abc import Hashable, Iterable
from contextlib import suppress
from typing import Any, Final, cast

import torch
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from _gradsum_autoload import NODE_VARIABLE
from gradsum.errors import UsageError
from gradsum.scheduler.monitoring.progress import BYPASSED, TRAINED
from gradsum.system.progress_file import ProgressFile, Totals
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.stack import (
    STEPPING_OPTIMIZER,
    is_creating_optimizer_state,
    read_variables,
)
from gradsum.worker.features.components import Resource, WrappedOptimizer
from gradsum.worker.steps.bypass import BypassCheck
from gradsum.worker.steps.events import DCP_MODULE
from gradsum.worker.steps.optimizer_wrappers import parameters_of
from gradsum.worker.steps.outcomes import Outcomes
from gradsum.worker.steps.traffic import traffic

_TURN: Final = "optimizer steps"
"""The count's name among the session's turns, which a rank receives when it joins a running job."""
_counters: list[StepCounter] = []  # that of the process-wide session, while it is open


class StepCounter(Resource):
    """Reports steps and traffic to the coordinator and the launcher."""

    def __init__(self, client: Client) -> None:
        self._session = cast(Any, client.session)
        self._features = client.features
        self._bypass = BypassCheck(client)
        self._file = ProgressFile(os.environ.get(NODE_VARIABLE), client.session.rank)
        self._stepped: set[Hashable] = set()  # the optimizers of the current step
        self._steps = 0
        self._missed = 0  # steps that the job has taken before this rank's first
        self._first = self._last = 0.0
        self._forwarded = traffic.forwarded  # in earlier jobs
        self._start = self._report()  # the totals after the first step, or with compare the last
        self.has_compiled_step = False
        self._session.job.step_gate.on_call = traffic.on_call = self.count_compiled_step

    def count_step(self, optimizer: Optimizer | None) -> None:
        """Count a step of an optimizer or, with None, one that the script has marked."""
        first = None if optimizer is None else next(parameters_of(optimizer), None)
        key = type(optimizer), id(first)
        if optimizer is not None and not isinstance(optimizer, WrappedOptimizer):
            self._bypass.inspect_optimizer(optimizer, self._steps + (key in self._stepped))
        self._take_turn(key, time.monotonic())
        if optimizer is not None and (outcomes := self._features.find(Outcomes)) is not None:
            outcomes.inspect_optimizer(optimizer, self._steps + self._missed)

    def count_compiled_step(self, ended: float = 0.0) -> None:
        """Count the step that compiled code has taken since the last collective, if any."""
        if self.has_compiled_step:
            self.has_compiled_step = False
            self._take_turn("compiled", ended or time.monotonic())

    def _take_turn(self, key: Hashable, ended: float) -> None:
        if key in self._stepped or not self._steps:
            self._stepped.clear()
            self._advance(ended)
        self._stepped.add(key)

    def _advance(self, ended: float) -> None:
        if not self._steps:
            self._missed = self._session.turns.get(_TURN, 0)
        self._steps, self._last = self._steps + 1, ended
        if self._session.elastic:
            self._session.turns[_TURN] = self._steps + self._missed
        self._first = self._first or self._last
        now = self._report()
        start = self._start = now if self._steps == 1 else self._start
        is_bypassed = now.forwarded - start.forwarded > 2 * (now.served - start.served)
        self._session.job.notes[BYPASSED] = is_bypassed
        if self._session.settings.compare:  # the path changes, so only the last step counts
            self._start = now
        self._bypass.check_steps(self._steps, self._last - self._first)

    def _report(self) -> Totals:
        core = self._session.io_thread.core
        served = 0 if core is None else core.links.plain_bytes_sent
        forwarded = traffic.forwarded - self._forwarded
        totals = Totals(self._steps, self._first, self._last, served, forwarded)
        self._file.write(totals)
        self._session.job.notes[TRAINED] = (self._steps + self._missed, self._last)
        return totals

    def note_broadcast(self, tensors: Iterable[torch.Tensor]) -> None:
        self._bypass.note_broadcast(tensors)

    def close(self) -> None:
        mean = (self._last - self._first) / max(self._steps - 1, 1)
        self.count_compiled_step(self._last + mean if mean else 0.0)  # it may be long over
        self._bypass.check_steps(self._steps, self._last - self._first, is_last=True)
        self.abort()

    def abort(self) -> None:
        if self in _counters:
            _counters.clear()
            traffic.on_call = None
        self._report()
        self._file.close()


def start_counting(client: Client) -> None:
    """Count this process's steps for the job of ``client``, if it has a coordinator. Idempotent."""
    if hasattr(client.session, "io_thread") and client.features.find(StepCounter) is None:
        _counters[:] = [client.features.keep(StepCounter(client))]
        _install_hook()


def count_step(optimizer: Optimizer | None = None) -> None:
    """Count a step of an optimizer or, without one, a step that the script has marked."""
    for counter in _counters:
        counter.count_step(optimizer)


@functools.cache
def _install_hook() -> None:
    register_optimizer_step_post_hook(_after_step)


def _after_step(optimizer: Optimizer, *_: object) -> None:
    # A wrapped optimizer reports its own steps, since it may apply one later and in parts.
    if not _counters or isinstance(optimizer, WrappedOptimizer):
        return
    if torch.compiler.is_dynamo_compiling():
        _counters[0].has_compiled_step = True  # Dynamo repeats this without a graph break
    else:
        _count_outermost_step(optimizer)


@untraced
def _count_outermost_step(optimizer: Optimizer) -> None:
    with suppress(UsageError):  # a torch whose stack cannot be read must still train
        is_nested = len(list(read_variables(STEPPING_OPTIMIZER))) > 1
        if is_nested or (DCP_MODULE in sys.modules and is_creating_optimizer_state()):
            return
    count_step(optimizer)

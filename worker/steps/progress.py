"""Counts a worker's optimizer steps for monitoring, whichever front end the script uses.

The protocol's own steps are fence points, of which a training step may have any number. They are
shown only for a script that updates its weights by hand.
"""

from __future__ import annotations

import functools
import os
import sys
import time
from collections.abc import Hashable, Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import torch
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from _gradsum_autoload import NODE_VARIABLE
from gradsum.errors import UsageError
from gradsum.scheduler.coordinator.status.network_traffic import HOPS_PLAIN, SHARD_COUNTERS
from gradsum.scheduler.coordinator.status.progress import BY_HAND, BYPASSED, FORWARDED, TRAINED
from gradsum.system.progress_file import (
    NOTHING,
    ProgressFile,
    Totals,
    read_earlier_steps,
    read_rank_totals,
    write_earlier_steps,
)
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.stack import (
    STEPPING_OPTIMIZER,
    is_creating_optimizer_state,
    read_variables,
)
from gradsum.worker.features.components import Resource, WrappedOptimizer
from gradsum.worker.interfaces import Session
from gradsum.worker.steps.bypass import BypassCheck
from gradsum.worker.steps.events import DCP_MODULE
from gradsum.worker.steps.optimizer_keys import OptimizerKey, OptimizerKeys, has_optimizer
from gradsum.worker.steps.outcomes import Outcomes
from gradsum.worker.steps.tally import MARK, StepTally
from gradsum.worker.steps.traffic import traffic

if TYPE_CHECKING:
    from gradsum.worker.session.session import Session as NetworkedSession

_TURN: Final = "optimizer steps"
"""The count's name among the session's turns, which a rank receives when it joins a running job."""
_IDLE_STEPS: Final = 16
"""Steps by hand after which an optimizer that has never stepped counts as unused."""
_counters: list[StepCounter] = []  # that of the process-wide session, while it is open


class StepCounter(Resource):
    """Reports steps and traffic to the coordinator and the launcher.

    Args:
        before: The rank's totals in earlier jobs, which only the launcher's include.
    """

    def __init__(self, client: Client, before: Totals = NOTHING) -> None:
        self._session = cast("NetworkedSession", client.session)
        self._features = client.features
        self._bypass = BypassCheck(client)
        self._file = ProgressFile(os.environ.get(NODE_VARIABLE), client.session.rank)
        self._before = before
        self._keys, self._tally = OptimizerKeys(), StepTally()
        self._missed = 0  # steps that the job has taken before this rank's first
        self._first = self._last = 0.0
        self._calls = 0  # possible fence points before the first step
        self._first_point: int | None = None
        self._has_optimizer = has_optimizer()
        self._earlier = replace(traffic)  # the bytes of earlier jobs
        self._start = self._report()  # the totals after the first step, or with compare the last
        self.has_compiled_step = False
        self._note_by_hand(not self._has_optimizer)
        self._session.job.step_gate.on_call = self._before_fence_point
        traffic.on_call = self.count_compiled_step

    def count_step(self, optimizer: Optimizer | None) -> None:
        """Count a step of an optimizer or, with None, one that the script has marked."""
        if optimizer is None:
            self._take_turn(MARK, time.monotonic())
            return
        tally, key = self._tally, self._keys.find_key(optimizer)
        if isinstance(tally.opener, OptimizerKey) and tally.opener.is_gone:
            tally.end_round()
        if not isinstance(optimizer, WrappedOptimizer):
            self._bypass.inspect_optimizer(optimizer, tally.rounds + tally.begins_round(key))
        if not _is_skipped(optimizer):
            self._take_turn(key, time.monotonic())
        if (outcomes := self._features.find(Outcomes)) is not None:
            outcomes.inspect_optimizer(optimizer, tally.steps + self._missed)

    def count_compiled_step(self, ended: float = 0.0) -> None:
        """Count the step that compiled code has taken since the last collective, if any."""
        if self.has_compiled_step:
            self.has_compiled_step = False
            self._take_turn("compiled", ended or time.monotonic())

    def _before_fence_point(self) -> None:
        self.count_compiled_step()
        if not self._tally.steps:
            self._note_by_hand(self._is_updating_by_hand())

    def _note_by_hand(self, is_by_hand: bool) -> None:
        if is_by_hand:
            self._session.job.notes[BY_HAND] = True
        else:
            self._session.job.notes.pop(BY_HAND, None)

    def _is_updating_by_hand(self) -> bool:
        gate, core = self._session.job.step_gate, self._session.io_thread.core
        if self._first_point is None:
            self._first_point = gate.step
        points_per_step = 1 if gate.loops or core is None else max(len(core.table), 1)  # at most
        if gate.step - self._first_point > _IDLE_STEPS * points_per_step:
            return True
        self._calls += 1
        if not self._has_optimizer and self._calls.bit_count() == 1:  # the search may be slow
            self._has_optimizer = has_optimizer()
        return not self._has_optimizer

    def _take_turn(self, key: Hashable, ended: float) -> None:
        begins_round = self._tally.begins_round(key)
        moved = traffic.forwarded + traffic.sealed + traffic.carried
        self._tally.add_step(key, (self._session.job.step_gate.step, moved))
        if begins_round:
            self._advance(ended)

    def _advance(self, ended: float) -> None:
        rounds = self._tally.rounds
        if rounds == 1:
            self._missed, self._first = self._session.turns.get(_TURN, 0), ended
            self._note_by_hand(False)
        self._last = ended
        if self._session.elastic:
            self._session.turns[_TURN] = self._tally.steps + self._missed
        now = self._report()
        start = self._start = now if rounds == 1 else self._start
        served = now.served - start.served
        carried = now.carried - start.carried
        untimed = now.forwarded - start.forwarded + now.sealed - start.sealed
        notes = self._session.job.notes
        notes[BYPASSED] = untimed + carried > 2 * served
        if now.shards_plain:
            plain = max(now.shards_plain - start.shards_plain, 1)
            coded = carried * (now.shards_sent - start.shards_sent) / plain
            notes[FORWARDED] = untimed > 2 * (served + coded)
        if self._session.settings.compares_times:  # the path changes, so only the last step counts
            self._start = now
        self._bypass.check_steps(rounds, self._last - self._first)

    def _report(self) -> Totals:
        core, steps = self._session.io_thread.core, self._tally.steps
        served = 0 if core is None else core.links.plain_bytes_sent
        served += self._session.job.notes.get(HOPS_PLAIN, 0)
        forwarded = traffic.forwarded - self._earlier.forwarded
        carried = traffic.carried - self._earlier.carried
        shards = (self._session.job.notes.get(name, 0) for name in SHARD_COUNTERS)
        totals = Totals(steps, self._first, self._last, served, forwarded, carried, *shards)
        totals = totals._replace(sealed=traffic.sealed - self._earlier.sealed)
        self._file.write(self._before.add(totals))
        self._session.job.notes[TRAINED] = (steps + self._missed, self._last)
        return totals

    def note_broadcast(self, tensors: Iterable[torch.Tensor]) -> None:
        self._bypass.note_broadcast(tensors)

    def close(self) -> None:
        mean = (self._last - self._first) / max(self._tally.steps - 1, 1)
        self.count_compiled_step(self._last + mean if mean else 0.0)  # it may be long over
        self._bypass.check_steps(self._tally.rounds, self._last - self._first, is_last=True)
        self.abort()

    def abort(self) -> None:
        if self in _counters:
            _counters.clear()
            traffic.on_call = None
        self._tally.end_round()
        self._report()
        self._file.close()


def start_counting(client: Client) -> None:
    """Count this process's steps for the job of ``client``, if it has a coordinator. Idempotent."""
    if client.session.has_coordinator and client.features.find(StepCounter) is None:
        before = read_rank_totals(os.environ.get(NODE_VARIABLE), client.session.rank)
        _counters[:] = [client.features.keep(StepCounter(client, before))]
        _install_hook()


def agree_on_earlier_steps(session: Session) -> None:
    """Give all machines the same count of the steps before torchrun's last restart. Collective.

    A machine may have joined later, or its workers may have died before the end of a step.
    """
    folder = os.environ.get(NODE_VARIABLE)
    own = read_earlier_steps(Path(folder)) if folder else 0
    agreed = max(session.gather("earlier steps", own).values())
    if folder and agreed > own:
        write_earlier_steps(Path(folder), agreed)


def count_step(optimizer: Optimizer | None = None) -> None:
    """Count a step of an optimizer or, without one, a step that the script has marked."""
    for counter in _counters:
        counter.count_step(optimizer)


def _is_skipped(optimizer: Optimizer) -> bool:
    """Return whether a fused optimizer has skipped an overflow. It does not wait for a device."""
    flag = getattr(optimizer, "found_inf", None)
    return isinstance(flag, torch.Tensor) and flag.is_cpu and bool(flag)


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

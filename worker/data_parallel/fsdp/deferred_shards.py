"""Defers the waits for FSDP2's sums between machines to the end of the backward pass."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import torch
from torch.utils.hooks import RemovableHandle

from gradsum.worker.compat.autograd import (
    call_after_backward,
    get_backward_id,
    get_running_node,
    is_in_backward,
    protect_hook,
)
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.fsdp import Part, call_when_final, list_parts
from gradsum.worker.compat.stack import NO_CONVERSION, Conversion
from gradsum.worker.data_parallel.fsdp.guarded_gradients import guard_gradient, remove_guard
from gradsum.worker.data_parallel.fsdp.late_sums import LateSum, Redirect
from gradsum.worker.data_parallel.fsdp.obstacles import (
    OTHER_LAYOUT,
    OTHER_VALUES,
    find_obstacle,
    list_gradients,
)
from gradsum.worker.data_parallel.fsdp.rehearsal import rehearse_sum
from gradsum.worker.data_parallel.fsdp.trial import Trial
from gradsum.worker.data_parallel.slow_paths import NESTED_PASS

_HELD_SHARE: Final = 0.5  # of staging_bytes, for the earlier sums that wait beside their gradients

_Form = tuple[float, torch.dtype, frozenset[Any]]
"""The divisor of a conversion, and the dtypes before and after it."""


class _Verdict(NamedTuple):
    """The result of a module's checks, which holds until its form changes."""

    form: _Form
    objection: str = ""


class _BackwardPass:
    """The sums of one backward pass, which activation checkpointing may nest in another.

    Only autograd references it, so it is freed if the pass fails.
    """

    def __init__(self) -> None:
        self.has_callback = False
        self.is_counted = False
        self.deferred: list[tuple[Any, LateSum]] = []  # with their modules
        self.trials: list[tuple[Any, _Form, Trial]] = []


class DeferredShards:
    """Waits for each sum of gradient shards only when something is about to read it.

    FSDP starts a sum on the thread that launches the backward pass, so blocking there would prevent
    communication from overlapping with computation.

    - A module's first sum blocks, for the rehearsal and the trial that the package describes.
    - A call also blocks if anything else could read its buffer or its gradients unnoticed.
    - Any other use of such a gradient, as in a script's hook, waits for its sum first.
    - The final wait is part of FSDP's own end-of-backward work, so later callbacks see the sums.
      If FSDP skips that, a callback of the pass waits.

    Args:
        remedy: What the user can do if FSDP has read a result that was deferred.
        end_pass: Called before the final wait.
        explain: Called with the reason whenever a sum blocks, except in that first pass.
    """

    def __init__(
        self,
        remedy: str = "choose FSDP's settings before the first backward pass",
        end_pass: Callable[[], None] = lambda: None,
        explain: Callable[[str], None] = lambda reason: None,
        staging_bytes: float = math.inf,
    ) -> None:
        self._explain = explain
        self._remedy = remedy
        self._end_pass = end_pass
        self._most_held = _HELD_SHARE * staging_bytes
        self._passes: weakref.WeakValueDictionary[int, _BackwardPass] = (
            weakref.WeakValueDictionary()
        )
        self._verdicts: weakref.WeakKeyDictionary[Any, _Verdict] = weakref.WeakKeyDictionary()
        self._hooks: list[RemovableHandle] = []  # of the last sum

    def must_block(self, module: Any, buffer: torch.Tensor, conversion: Conversion) -> bool:
        """Return whether FSDP or the script needs the sum of ``buffer`` at once, and say why."""
        self._remove_hooks()
        self._finish_earlier(module)
        verdict = self._find_verdict(module, _get_form(buffer, conversion))
        objection = "" if verdict is None else verdict.objection
        if obstacle := find_obstacle(module, buffer, conversion, objection):
            self._explain(obstacle)
        return bool(obstacle)

    def add_sum(
        self,
        module: Any,
        buffer: torch.Tensor,
        finish: Callable[[], object],
        conversion: Conversion = NO_CONVERSION,
        redirect: Redirect | None = None,
    ) -> LateSum | None:
        """Call ``finish``, which waits for the sum of ``buffer``, now or after the backward pass.

        ``module`` is an FSDP module or parameter group. The sum must be written to ``buffer.data``,
        until ``redirect`` is called. Return the late sum if ``finish`` has been deferred.
        """
        task = get_backward_id()
        running = self._passes.get(task)
        if running is None and task != -1:
            running = self._passes[task] = _BackwardPass()
        if running is not None and not running.has_callback:
            running.has_callback = True  # again, if a second model's callback reduces after ours
            call_after_backward(partial(self._finish, running))
        if self.must_block(module, buffer, conversion) or running is None:
            finish()
            return None
        parts = list_parts(module, buffer, conversion)
        late = LateSum(buffer, parts, conversion.divisor, self._remedy)
        form = _get_form(buffer, conversion)
        if self._find_verdict(module, form) is not None:
            late.defer(buffer, finish, redirect)
            running.deferred.append((module, late))
            call_when_final(module, self.finish_deferred)
            self._add_hooks(parts, partial(self._adopt_gradient, weakref.ref(late)))
            return late
        finish()
        if objection := rehearse_sum(buffer, parts, conversion):
            self._record_verdict(module, form, objection)
        else:
            trial = Trial(late, buffer)
            running.trials.append((module, form, trial))
            self._add_hooks(parts, partial(_compare_gradient, weakref.ref(trial)))
        return None

    def _find_verdict(self, module: Any, form: _Form) -> _Verdict | None:
        verdict = self._verdicts.get(module)
        return verdict if verdict is not None and verdict.form == form else None

    def _record_verdict(self, module: Any, form: _Form, objection: str) -> None:
        self._verdicts[module] = _Verdict(form, objection)
        if objection:
            self._explain(objection)

    def _add_hooks(self, parts: list[Part], hook: Callable[[torch.Tensor], None]) -> None:
        """Have FSDP call ``hook`` with each parameter once it has stored the gradient."""
        hooks = (part.parameter.register_post_accumulate_grad_hook(hook) for part in parts)
        self._hooks = list(map(protect_hook, hooks))

    @untraced
    def _adopt_gradient(self, reference: weakref.ref[LateSum], parameter: torch.Tensor) -> None:
        """Make a gradient that FSDP has just stored wait for its sum."""
        if (late := reference()) is None:  # its pass has failed
            return
        gradient = late.adopt_gradient(parameter)
        if gradient is not None and late.is_pending:
            guard_gradient(gradient, partial(self._wait_for_use, late))

    def _wait_for_use(self, late: LateSum) -> None:
        is_early = late.is_pending
        if is_early and is_in_backward():
            self._explain("the script uses a gradient of FSDP2 during the pass")
        late.wait(on_host=is_early)  # the script's next use may be on another stream

    def _remove_hooks(self) -> None:
        """Remove hooks that have run. They cannot do that themselves while FSDP iterates."""
        while self._hooks:
            self._hooks.pop().remove()

    def _list_deferred(self) -> list[tuple[Any, LateSum]]:
        return [pair for running in list(self._passes.values()) for pair in running.deferred]

    def _finish_earlier(self, module: Any) -> None:
        """Wait for the sums of a module, and for the oldest others if they take too much memory."""
        deferred = self._list_deferred()
        held = sum(late.held_bytes for _, late in deferred)
        for owner, late in deferred:
            if owner is module or (late.held_bytes and held > self._most_held):
                held -= late.held_bytes
                late.wait()

    @untraced
    def finish_deferred(self) -> None:
        """Wait for all sums that have been deferred so far."""
        for _, late in self._list_deferred():
            late.wait()

    @untraced
    def _finish(self, ended: _BackwardPass) -> None:
        """Wait for the outstanding sums of a backward pass, and write their results."""
        self._remove_hooks()
        ended.has_callback = False
        if not ended.is_counted:
            ended.is_counted = True
            self._end_pass()
        if get_running_node() is not None:
            self._explain(NESTED_PASS)
        for _, late in ended.deferred:
            late.wait()
        for module, _ in ended.deferred:
            for gradient in list_gradients(module):
                remove_guard(gradient)
        while ended.trials:
            module, form, trial = ended.trials.pop()
            if trial.late.is_confirmed:
                self._record_verdict(module, form, OTHER_VALUES if trial.find_difference() else "")
            else:  # the next pass tries again
                self._explain(OTHER_LAYOUT)


def _get_form(buffer: torch.Tensor, conversion: Conversion) -> _Form:
    return conversion.divisor, buffer.dtype, frozenset(conversion.dtypes)


@untraced
def _compare_gradient(reference: weakref.ref[Trial], parameter: torch.Tensor) -> None:
    if (trial := reference()) is not None:  # unless its pass has failed
        trial.compare_gradient(parameter)

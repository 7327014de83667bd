"""Cross-barrier training: optimizer steps that are delayed until a parameter is needed.

The idea is ByteScheduler's (Peng et al., SOSP 2019). ``step()`` only ends the window, and the next
forward pass can start while sums are still in flight. Rules:

- Each parameter is updated before the next forward pass reads it, with the options that its group
  had at ``step()``.
- Updates are made in the training thread, so user code never sees a parameter change while it runs.
- While the thread waits for one sum, it makes updates whose sums have arrived.
- A gradient for a parameter whose update is still due means that a stale weight was read. That is
  an error.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable
from typing import Any

import torch

from gradsum.errors import UsageError
from gradsum.worker.training.optimizer.parameters import GradientRound

Group = dict[str, Any]
StepFunction = Callable[[list[Group]], None]


def steps_per_parameter(kind: type[torch.optim.Optimizer]) -> bool:
    """Return whether an optimizer class updates each parameter independently of the others.

    torch's own do. Others may use a global norm or pass the step on, so they must declare it.
    """
    module = getattr(kind.step, "__module__", "")
    return bool(getattr(kind, "steps_per_parameter", module.startswith("torch.optim.")))


class GradAction(enum.Enum):
    """What happens to ``.grad`` after the delayed step."""

    KEEP = "kept"
    NONE = "none"
    ZERO = "zero"


class GroupSnapshot:
    """A parameter group (``live``) and a copy of its options as they were at ``step()``."""

    def __init__(self, live: Group) -> None:
        self.live = live
        self._options = {
            key: value.clone() if isinstance(value, torch.Tensor) else value
            for key, value in live.items()
            if key != "params"
        }

    def build_group(self, parameters: list[torch.Tensor]) -> Group:
        """A parameter group with these options, for the inner optimizer's step."""
        return {"params": parameters, **self._options}

    def write_back(self, used: Group) -> None:
        """Copy what the inner step changed in ``used``, such as a step count, to the real group."""
        for key, value in used.items():
            if key != "params" and self._options.get(key) is not value:
                self.live[key] = value


class DelayedStep:
    """The step of one parameter, which waits for its sum."""

    def __init__(self, round_: GradientRound, options: GroupSnapshot) -> None:
        self.round = round_
        self.options = options
        self.after = GradAction.KEEP
        self.version = round_.tracked.parameter._version

    def require_unchanged(self) -> None:
        """Raise UsageError if the parameter was written since ``step()``."""
        parameter, name = self.round.tracked.parameter, self.round.tracked.spec.name
        if parameter._version == self.version:
            return
        if parameter.nbytes == parameter.untyped_storage().nbytes():  # views share the counter
            raise UsageError(
                f"{name!r} was modified before its delayed step() was made (cross_barrier=True)",
                tensor=name,
                hint="call optimizer.flush() before you write to parameters",
            )


class DelayedSteps:
    """The delayed steps of one optimizer.

    make: runs the inner optimizer's step over some groups. Methods that wait raise the error that
    ended the round, or StallTimeout.
    """

    def __init__(self, step_groups: StepFunction) -> None:
        self._step_groups = step_groups
        self._pending: dict[int, DelayedStep] = {}

    def defer(self, rounds: Iterable[GradientRound], groups: list[Group]) -> None:
        """Delay the steps for these rounds, the most urgent first."""
        options = {id(p): kept for kept in map(GroupSnapshot, groups) for p in kept.live["params"]}
        for round_ in sorted(rounds, key=lambda r: r.urgency):
            key = id(round_.tracked.parameter)
            if key in options:  # else the user has removed it from its group: no step
                round_.tracked.step_pending = True
                self._pending[key] = DelayedStep(round_, options[key])

    def apply_for(self, parameters: Iterable[torch.Tensor]) -> None:
        """Update these parameters now where a step is due, waiting for their sums."""
        if not self._pending:
            return
        wanted = [id(p) for p in parameters if id(p) in self._pending]
        for key in wanted:
            if key in self._pending:
                self._await(key)
                self._finish(
                    [k for k in wanted if k in self._pending and self._pending[k].round.done]
                )

    def apply_all(self) -> None:
        """Make all delayed steps."""
        while self._pending:
            self._await(next(iter(self._pending)))
            self._finish([key for key, due in self._pending.items() if due.round.done])

    def defer_zero_grad(self, set_to_none: bool) -> None:
        """``zero_grad`` was called: clear gradients whose sums are in flight after their steps."""
        for due in self._pending.values():
            due.after = GradAction.NONE if set_to_none else GradAction.ZERO
            due.round.tracked.parameter.grad = None

    def _await(self, key: int) -> None:
        """Wait for one sum; meanwhile make steps whose sums have arrived."""
        round_ = self._pending[key].round
        while not round_.done:
            ready = next((k for k, due in self._pending.items() if due.round.done), None)
            if ready is None:
                round_.wait()
                return
            self._finish([ready])

    def _finish(self, keys: list[int]) -> None:
        """Make the steps of parameters whose sums have arrived. Failed steps are not repeated."""
        updates = []
        for key in keys:
            due = self._pending.pop(key)
            due.round.tracked.step_pending = False
            if due.round.wait():
                due.require_unchanged()
                updates.append((due, due.round.mean(), due.round.tracked.parameter.grad))
        for due, mean, _ in updates:
            due.round.tracked.parameter.grad = mean
        try:
            self._step([due for due, _, _ in updates])
        finally:
            for due, mean, current in updates:
                _restore_grad(due, mean, current)

    def _step(self, due: list[DelayedStep]) -> None:
        by_options: dict[int, list[DelayedStep]] = {}
        for each in due:
            by_options.setdefault(id(each.options), []).append(each)
        groups = [
            (
                same[0].options,
                same[0].options.build_group([d.round.tracked.parameter for d in same]),
            )
            for same in by_options.values()
        ]
        if groups:
            self._step_groups([group for _, group in groups])
        for options, used in groups:
            options.write_back(used)


def _restore_grad(due: DelayedStep, mean: torch.Tensor, current: torch.Tensor | None) -> None:
    """Set ``.grad`` after the step to what ``zero_grad`` or the user has made of it meanwhile."""
    if due.after is GradAction.ZERO and current is None:
        mean.zero_()
    elif due.after is not GradAction.KEEP or current is None or current is not due.round.grad:
        due.round.tracked.parameter.grad = current
    due.round.tracked.mark_consumed()

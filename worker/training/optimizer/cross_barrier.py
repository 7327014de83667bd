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
Make = Callable[[list[Group]], None]


def steps_per_parameter(kind: type[torch.optim.Optimizer]) -> bool:
    """Return whether an optimizer class updates each parameter independently of the others.

    torch's own do. Others may use a global norm or pass the step on, so they must declare it.
    """
    module = getattr(kind.step, "__module__", "")
    return bool(getattr(kind, "steps_per_parameter", module.startswith("torch.optim.")))


class After(enum.Enum):
    """What happens to ``.grad`` after the delayed step."""

    KEPT = "kept"
    NONE = "none"
    ZERO = "zero"


class Options:
    """A parameter group (``live``) and a copy of its options as they were at ``step()``."""

    __slots__ = ("_then", "live")

    def __init__(self, live: Group) -> None:
        self.live = live
        self._then = {
            key: value.clone() if isinstance(value, torch.Tensor) else value
            for key, value in live.items()
            if key != "params"
        }

    def group(self, parameters: list[torch.Tensor]) -> Group:
        """A parameter group with these options, for the inner optimizer's step."""
        return {"params": parameters, **self._then}

    def keep(self, used: Group) -> None:
        """Copy what the inner step changed in ``used``, such as a step count, to the real group."""
        for key, value in used.items():
            if key != "params" and self._then.get(key) is not value:
                self.live[key] = value


class DelayedStep:
    """The step of one parameter, which waits for its sum."""

    __slots__ = ("after", "options", "round", "version")

    def __init__(self, round_: GradientRound, options: Options) -> None:
        self.round = round_
        self.options = options
        self.after = After.KEPT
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

    def __init__(self, make: Make) -> None:
        self._make = make
        self._due: dict[int, DelayedStep] = {}

    def begin(self, rounds: Iterable[GradientRound], groups: list[Group]) -> None:
        """Delay the steps for these rounds, the most urgent first."""
        options = {id(p): kept for kept in map(Options, groups) for p in kept.live["params"]}
        for round_ in sorted(rounds, key=lambda r: r.urgency):
            key = id(round_.tracked.parameter)
            if key in options:  # else the user has removed it from its group: no step
                round_.tracked.awaited = True
                self._due[key] = DelayedStep(round_, options[key])

    def need(self, parameters: Iterable[torch.Tensor]) -> None:
        """Update these parameters now where a step is due, waiting for their sums."""
        if not self._due:
            return
        wanted = [id(p) for p in parameters if id(p) in self._due]
        for key in wanted:
            if key in self._due:
                self._await(key)
                self._finish([k for k in wanted if k in self._due and self._due[k].round.done])

    def settle(self) -> None:
        """Make all delayed steps."""
        while self._due:
            self._await(next(iter(self._due)))
            self._finish([key for key, due in self._due.items() if due.round.done])

    def cleared(self, set_to_none: bool) -> None:
        """``zero_grad`` was called: clear gradients whose sums are in flight after their steps."""
        for due in self._due.values():
            due.after = After.NONE if set_to_none else After.ZERO
            due.round.tracked.parameter.grad = None

    def _await(self, key: int) -> None:
        """Wait for one sum; meanwhile make steps whose sums have arrived."""
        round_ = self._due[key].round
        while not round_.done:
            ready = next((k for k, due in self._due.items() if due.round.done), None)
            if ready is None:
                round_.wait()
                return
            self._finish([ready])

    def _finish(self, keys: list[int]) -> None:
        """Make the steps of parameters whose sums have arrived. Failed steps are not repeated."""
        given = []
        for key in keys:
            due = self._due.pop(key)
            due.round.tracked.awaited = False
            if due.round.wait():
                due.require_unchanged()
                given.append((due, due.round.mean(), due.round.tracked.parameter.grad))
        for due, mean, _ in given:
            due.round.tracked.parameter.grad = mean
        try:
            self._step([due for due, _, _ in given])
        finally:
            for due, mean, found in given:
                _leave(due, mean, found)

    def _step(self, due: list[DelayedStep]) -> None:
        by_options: dict[int, list[DelayedStep]] = {}
        for each in due:
            by_options.setdefault(id(each.options), []).append(each)
        groups = [
            (same[0].options, same[0].options.group([d.round.tracked.parameter for d in same]))
            for same in by_options.values()
        ]
        if groups:
            self._make([group for _, group in groups])
        for options, used in groups:
            options.keep(used)


def _leave(due: DelayedStep, mean: torch.Tensor, found: torch.Tensor | None) -> None:
    """Set ``.grad`` after the step to what ``zero_grad`` or the user has made of it meanwhile."""
    if due.after is After.ZERO and found is None:
        mean.zero_()
    elif due.after is not After.KEPT or found is None or found is not due.round.grad:
        due.round.tracked.parameter.grad = found
    due.round.tracked.remember()

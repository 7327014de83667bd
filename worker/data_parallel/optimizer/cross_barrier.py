"""Cross-barrier training: delays each parameter's update until the parameter is needed.

The idea is from ByteScheduler (Peng et al., SOSP 2019). ``step()`` only closes the accumulation
window, so the next forward pass can start while gradients are still being averaged.

- Each parameter is updated before the next forward pass reads it, with the hyperparameters that its
  group had at ``step()``.
- Any other access to its values applies the update too (pending_parameters.py). Like the forward
  pass, it only waits for sums that ``step()`` has started, so ranks may read different parameters.
- A parameter whose memory another tensor shares is updated in ``step()``, since nothing shows an
  access through that tensor.
- Updates run in the training thread, never concurrently with user code.
- While the thread waits for one gradient, it applies the updates whose gradients have arrived.
- Native code can bypass all this. A new gradient or version of a parameter with a pending update
  shows that it has, and raises an error.
"""

from __future__ import annotations

import enum
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from typing import Any

import torch

from gradsum.errors import MismatchError, UsageError
from gradsum.worker.compat.autograd import is_in_backward, is_transformed
from gradsum.worker.compat.tensors import get_storage_id, get_version
from gradsum.worker.data_parallel.optimizer.own_gradient import count_holders
from gradsum.worker.data_parallel.optimizer.packed_gradients import PackedRound
from gradsum.worker.data_parallel.optimizer.parameters import GradientRound
from gradsum.worker.data_parallel.optimizer.pending_parameters import allow_access, intercept_access
from gradsum.worker.steps.wrapping import has_torch_step
from gradsum.worker.tensors import accelerators

Group = dict[str, Any]
StepFunction = Callable[[list[Group]], None]


def steps_per_parameter(kind: type[torch.optim.Optimizer]) -> bool:
    """Return whether an optimizer class updates each parameter independently of the others.

    Built-in optimizers do. Others may use a global norm or delegate, so they must opt in.
    """
    return bool(getattr(kind, "steps_per_parameter", has_torch_step(kind)))


class GradAction(enum.Enum):
    """What to do with ``.grad`` after a delayed step: keep it, set it to None, or zero it."""

    KEEP = "kept"
    NONE = "none"
    ZERO = "zero"


class GroupSnapshot:
    """A parameter group (``live``) and a copy of its hyperparameters taken at ``step()``."""

    def __init__(self, live: Group) -> None:
        self.live = live
        self._options = {
            key: value.clone() if isinstance(value, torch.Tensor) else value
            for key, value in live.items()
            if key != "params"
        }

    def build_group(self, parameters: list[torch.Tensor]) -> Group:
        """Return a parameter group with ``parameters`` and the saved hyperparameters."""
        return {"params": parameters, **self._options}

    def write_back(self, used: Group) -> None:
        """Copy entries that the step changed in ``used``, such as a counter, to the live group."""
        for key, value in used.items():
            if key != "params" and self._options.get(key) is not value:
                self.live[key] = value


class DelayedStep:
    """A pending optimizer update of one parameter."""

    def __init__(self, round_: GradientRound, options: GroupSnapshot) -> None:
        self.round = round_
        self.options = options
        self.after = GradAction.KEEP
        self.version = get_version(round_.tracked.parameter)

    def require_unchanged(self) -> None:
        """Raise UsageError if the parameter was written since ``step()``."""
        parameter, name = self.round.tracked.parameter, self.round.tracked.spec.name
        if get_version(parameter) == self.version:
            return
        if parameter.nbytes == parameter.untyped_storage().nbytes():  # views share the counter
            raise UsageError(
                f"{name!r} was modified before its delayed step() was applied (cross_barrier=True)",
                tensor=name,
                hint="call optimizer.flush() before you write to parameters",
            )


class DelayedSteps:
    """The pending parameter updates of one optimizer with ``cross_barrier``.

    Blocking methods raise the error of a failed reduction, or StallTimeout.

    Args:
        step_groups: Runs the original optimizer's step on the given parameter groups.
    """

    def __init__(self, step_groups: StepFunction) -> None:
        self._step_groups = step_groups
        self._pending: dict[int, DelayedStep] = {}
        self._packs: dict[int, list[int]] = {}  # the parameters whose gradients share a buffer
        self._thread = 0  # that has called step()
        self._streams: dict[torch.device, Any] = {}  # that were current in step()
        self._confirm_sums: Callable[[], None] | None = None
        self._require_equal: Callable[[], None] = lambda: None

    def defer(
        self,
        rounds: Iterable[GradientRound],
        groups: list[Group],
        confirm_sums: Callable[[], None],
        require_equal: Callable[[], None],
    ) -> None:
        """Queue a parameter update for each gradient in flight, highest priority first.

        ``confirm_sums`` is called before the script reads the weights, and ``require_equal`` before
        any update. If that raises MismatchError, the whole step is dropped.
        """
        self._confirm_sums = confirm_sums
        self._require_equal = require_equal
        options = {id(p): kept for kept in map(GroupSnapshot, groups) for p in kept.live["params"]}
        for round_ in sorted(rounds, key=lambda r: r.urgency):
            key = id(round_.tracked.parameter)
            if key in options:  # else the user has removed it from its group: no step
                round_.tracked.step_pending = True
                self._pending[key] = DelayedStep(round_, options[key])
        packs: defaultdict[object, list[int]] = defaultdict(list)
        for key, due in self._pending.items():
            if isinstance(due.round, PackedRound):
                packs[due.round.unit].append(key)
        self._packs = {key: pack for pack in packs.values() for key in pack}

    def apply_aliased(self) -> bool:
        """Update the parameters whose memory other tensors share. Return whether there are any."""
        parameters = [due.round.tracked.parameter for due in self._pending.values()]
        storages = [get_storage_id(parameter.untyped_storage()) for parameter in parameters]
        counts = Counter(storages)  # the weights of an RNN may lie in one storage
        aliased = [
            parameter
            for parameter, storage in zip(parameters, storages, strict=True)
            if count_holders(parameter) > counts[storage]
        ]
        if aliased:
            self._confirm_once()
            self.apply_for(aliased)
        return bool(aliased)

    def intercept(self, on_access: Callable[[torch.Tensor], None]) -> None:
        """Have ``on_access`` called before the values of a pending parameter are used."""
        self._thread = threading.get_native_id()
        parameters = [due.round.tracked.parameter for due in self._pending.values()]
        self._streams = {
            device: accelerators.get_module(device.type).current_stream(device)
            for device in {parameter.device for parameter in parameters}
            if accelerators.has_streams(device)
        }
        for parameter in parameters:
            intercept_access(parameter, on_access)

    def apply_on_access(self, parameter: torch.Tensor) -> None:
        """Apply the update of a parameter that the script is about to use.

        Raises:
            UsageError: If the update cannot run here.
        """
        device = parameter.device
        is_elsewhere = threading.get_native_id() != self._thread and not is_in_backward()
        if is_elsewhere or is_transformed() or accelerators.is_capturing(device):
            name = self._pending[id(parameter)].round.tracked.spec.name
            where = "another thread or process" if is_elsewhere else "traced or captured code"
            raise UsageError(
                f"{name!r} is used in {where}, where its delayed step() cannot be applied "
                "(cross_barrier=True)",
                tensor=name,
                hint="call optimizer.flush() first",
            )
        self._confirm_once()
        stream = self._streams.get(device)
        if stream is None:
            self.apply_for([parameter])
            return
        with accelerators.use_stream(stream):  # the next forward pass waits for no other stream
            self.apply_for([parameter])
        accelerators.get_module(device.type).current_stream(device).wait_stream(stream)

    def apply_for(self, parameters: Iterable[torch.Tensor]) -> None:
        """Apply the pending updates of ``parameters``, waiting for their averaged gradients."""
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
        """Apply all pending updates, waiting for their averaged gradients."""
        self._confirm_once()
        while self._pending:
            self._await(next(iter(self._pending)))
            self._finish([key for key, due in self._pending.items() if due.round.done])

    def _confirm_once(self) -> None:
        confirm_sums = self._confirm_sums
        self._confirm_sums = None
        if confirm_sums is not None:
            confirm_sums()

    def defer_zero_grad(self, set_to_none: bool) -> None:
        """Schedule ``zero_grad`` for gradients in flight, to take effect after their updates."""
        for due in self._pending.values():
            due.after = GradAction.NONE if set_to_none else GradAction.ZERO
            due.round.tracked.parameter.grad = None

    def _await(self, key: int) -> None:
        """Wait for one averaged gradient, applying other updates that are ready in the meantime."""
        round_ = self._pending[key].round
        while not round_.done:
            ready = next((k for k, due in self._pending.items() if due.round.done), None)
            if ready is None:
                round_.wait()
                return
            self._finish([ready])

    def _finish(self, keys: list[int]) -> None:
        """Update parameters whose averaged gradients have arrived. Failures are not retried."""
        try:
            self._require_equal()
        except MismatchError:
            for due in self._take_updates(list(self._pending)):
                due.round.discard()
            raise
        updates = []
        for due in self._take_updates(keys):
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

    def _take_updates(self, keys: list[int]) -> list[DelayedStep]:
        """Remove these updates and the rest of their packs, whose means would lie unwatched."""
        taken: list[DelayedStep] = []
        for key in keys:
            if key in self._pending:
                taken += map(self._pending.pop, self._packs.get(key, [key]))
        for due in taken:
            due.round.tracked.step_pending = False
            allow_access(due.round.tracked.parameter)
        return taken

    def _step(self, due: list[DelayedStep]) -> None:
        by_options: dict[int, list[DelayedStep]] = {}
        for update in due:
            by_options.setdefault(id(update.options), []).append(update)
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
    """Restore ``.grad`` after a delayed step, honoring any ``zero_grad`` or assignment since."""
    if due.after is GradAction.ZERO and current is None:
        mean.zero_()
    elif due.after is not GradAction.KEEP or current is None or current is not due.round.grad:
        due.round.tracked.parameter.grad = current
    due.round.tracked.mark_consumed()

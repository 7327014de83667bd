"""Remembers the last step boundary, so that a node can save it if the job fails within a step.

Until its optimizer steps, an iteration leaves the weights and the optimizer's state alone, but it
advances buffers, generators, hyperparameters and the script's values. Only those are copied.

After an optimizer step there is no way back. The iteration then counts as complete if it has
changed all that the one before did; a scheduler that steps in every iteration is stepped for it.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, NoReturn

import torch
from torch.nn import Module
from torch.nn.parameter import is_lazy
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from gradsum.errors import GradsumError, UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.modules import get_unsaved_buffers
from gradsum.worker.elastic.value_copies import (
    Copies,
    Path,
    can_sample,
    format_path,
    list_unequal,
    read_version,
)
from gradsum.worker.steps.optimizer_wrappers import parameters_of
from gradsum.worker.steps.parts import Parts
from gradsum.worker.steps.tracker import Step, StepListener, StepTracker
from gradsum.worker.steps.weights import sample_weights, to_local

_SLOW_SECONDS: Final = 0.02  # of a record; with _SLOW_SHARE of a step, for _SLOW_STEPS in a row
_SLOW_SHARE: Final = 0.1
_SLOW_STEPS: Final = 20
_SLOW_TOTAL: Final = 5.0  # seconds, after which fewer steps suffice
_SAMPLED_WEIGHTS: Final = 8  # of each module
_REGULAR_STEPS: Final = 2  # after which a scheduler is known to step in every iteration
_UPDATE_FIRST: Final = "update the State before any collective that follows optimizer.step()"


class _Weights(NamedTuple):
    """Marks of each module's parameters."""

    versions: dict[Path, int]
    samples: dict[Path, torch.Tensor]

    def list_changed(self, other: _Weights) -> set[Path]:
        raised = {
            path for path, version in self.versions.items() if version != other.versions[path]
        }
        return raised | list_unequal(self.samples, other.samples)


@dataclass
class _Record:
    copies: Copies
    values: dict[str, Any]
    buffers: list[tuple[Module, str, torch.Tensor]]
    options: list[tuple[dict[str, Any], dict[str, Any]]]  # each parameter group, and its copy
    process: dict[str, Any]
    weights: _Weights


class Boundary(StepListener):
    """The last step boundary of one rank.

    Args:
        parts: The modules and optimizers.
        get_values: Returns the other values to keep, by name.
    """

    def __init__(
        self, client: Client, parts: Parts, get_values: Callable[[], dict[str, Any]]
    ) -> None:
        self._client, self._parts, self._get_values = client, parts, get_values
        self._optimizers = Parts(parts.optimizers)  # whose devices are quick to list
        self._weights = {name: list(part.parameters()) for name, part in parts.modules.items()}
        self._buffers = _list_buffers(parts)
        self._trackers = [
            StepTracker(self, client.session, optimizer=part) for part in parts.optimizers.values()
        ]
        self._record: _Record | None = None
        self._obstacle = UsageError("no step has begun")
        self._sampled = {(name,): _choose_sampled(own) for name, own in self._weights.items()}
        self._stepped: _Weights | None = None  # right after the last optimizer step
        self._changed: set[Path] = set()  # by the iteration before the boundary
        self._earlier: dict[Path, torch.Tensor] | None = None  # the samples before that iteration
        self._written: set[Path] = set()
        self._begun = self._slow_steps = self._large_steps = 0
        self._raises_versions = self._has_given_up = False
        self._steps: Counter[int] = Counter()  # since the boundary, by the optimizer's ID
        self._usual_steps: Counter[int] = Counter()  # in the iteration before it
        self._regular: Counter[str] = Counter()  # the iterations in a row, by scheduler
        self._recorded_at = time.monotonic()

    def begin_step(self, step: Step) -> None:
        self._begun += 1

    def end_step(self, step: Step) -> None:
        self._steps[id(step.optimizer)] += 1
        if self._record is not None:  # a job that records no boundary pays nothing
            self._stepped = self._mark_weights()

    @property
    def has_stepped(self) -> bool:
        """Whether an optimizer may have written the weights since the boundary.

        DistributedOptimizer waits for its sums inside ``step()``. The weights' versions tell
        whether it got any further, if the optimizer is known to raise them.
        """
        return bool(self._steps) or (self._begun > 0 and not self._raises_versions)

    def record(self) -> None:
        """Note that this is a step boundary. It never raises, since training does not need it."""
        if self._has_given_up:
            return
        start, before, self._record = time.monotonic(), self._record, None
        try:
            if before is not None:
                self._written.update(before.copies.list_written())
            self._record = self._copy_state()
            self._require_economy(start, before, self._record)
            if self._steps:
                self._compare_steps(before)
        except Exception as error:
            self._record = None
            self._obstacle = error if isinstance(error, UsageError) else UsageError(repr(error))
            text = "if the job fails, its survivors cannot save: %s"
            self._client.warn_once(text, self._obstacle)
            if self._steps:
                self._compare_steps(None)
        self._begun, self._steps, self._recorded_at = 0, Counter(), start

    def _copy_state(self) -> _Record:
        copies = Copies(self._written)
        buffers = [
            (module, name, copies.copy_buffer(path, getattr(module, name, None)))
            for path, (module, name) in self._buffers.items()
        ]
        options = []
        for name, optimizer in self._parts.optimizers.items():
            for index, group in enumerate(optimizer.param_groups):
                own = {k: v for k, v in group.items() if k not in ("params", "param_names")}
                options.append((group, copies.copy_value((name, index), own)))
        values = {name: copies.copy_value((name,), v) for name, v in self._get_values().items()}
        weights = self._mark_weights()
        copies.marks |= weights.versions
        copies.samples |= weights.samples
        process = self._optimizers.save_process_state()
        return _Record(copies, values, buffers, options, process, weights)

    def _mark_weights(self) -> _Weights:
        versions = {(name,): sum(map(read_version, own)) for name, own in self._weights.items()}
        samples = {p: sample_weights(map(to_local, own)) for p, own in self._sampled.items() if own}
        return _Weights(versions, samples)

    def _require_economy(self, start: float, before: _Record | None, record: _Record) -> None:
        """Stop recording if the records cost too much memory or time."""
        is_large = before is not None and before.copies.holds_too_much(record.copies)
        self._large_steps = self._large_steps + 1 if is_large else 0
        if self._large_steps > 1:
            self._has_given_up = True
            raise UsageError(
                "each step replaces large tensors of the State, so a copy would double them",
                hint="update them in place, and return them from state_dict() without a copy",
            )
        seconds = time.monotonic() - start
        is_slow = seconds > max(_SLOW_SECONDS, _SLOW_SHARE * (start - self._recorded_at))
        self._slow_steps = self._slow_steps + 1 if is_slow else 0
        is_costly = self._slow_steps > 1 and self._slow_steps * seconds > _SLOW_TOTAL
        if self._slow_steps >= _SLOW_STEPS or is_costly:
            self._has_given_up = True
            raise UsageError(
                f"copying the State's values would take {seconds:.2f} s of each step",
                hint="keep large values as tensors, which state_dict() returns without a copy",
            )

    def _compare_steps(self, before: _Record | None) -> None:
        """Note what the iteration that has just ended has done."""
        self._usual_steps, self._earlier = self._steps, None
        if before is None or self._record is None:
            self._regular.clear()
            return
        self._earlier = before.copies.samples
        self._changed = self._record.copies.list_changed(before.copies)
        self._raises_versions = before.weights.versions != self._record.weights.versions
        for name in self._record.values:
            path = name, "last_epoch"
            first, last = before.copies.marks.get(path), self._record.copies.marks.get(path)
            is_regular = type(first) is int and last == first + 1
            self._regular[name] = self._regular[name] + 1 if is_regular else 0

    def _require_record(self) -> _Record:
        if self._record is None:
            raise self._obstacle
        for optimizer in self._parts.optimizers.values():
            if not all(to_local(p.detach()).isfinite().all() for p in parameters_of(optimizer)):
                raise UsageError("the weights are not finite")
        return self._record

    @contextmanager
    def rewind(self) -> Iterator[dict[str, Any]]:
        """Show the boundary's buffers, hyperparameters and generators, and yield its values.

        The script's own objects are not written, and are back in place after the block.

        Raises:
            GradsumError: With the reason, if the boundary is lost.
        """
        record = self._require_record()
        if self.has_stepped:
            raise UsageError("the optimizer has stepped, but the rest of the step has not run")
        for (name,) in self._mark_weights().list_changed(record.weights):
            raise UsageError(f"the weights of {name!r} have changed within the step")
        for path in record.copies.list_overwritten():
            raise UsageError(f"{format_path(path)} has changed within the step")
        for path in _list_buffers(self._parts).keys() - self._buffers.keys():
            raise UsageError(f"{format_path(path)} was created after the first step had begun")
        with ExitStack() as stack:
            for module, name, buffer in record.buffers:
                stack.callback(setattr, module, name, getattr(module, name))
                setattr(module, name, buffer)
            for group, options in record.options:
                stack.callback(group.update, dict(group))
                group.update(options)
            generators = self._optimizers
            stack.callback(generators.load_process_state, generators.save_process_state())
            generators.load_process_state(record.process)
            yield record.values

    @contextmanager
    def complete(self, extras: dict[str, Any]) -> Iterator[None]:
        """Show the end of an iteration whose optimizers have stepped.

        Args:
            extras: The parts of which ``get_values`` returns the state.

        Raises:
            GradsumError: With the reason, if the iteration has yet to change the State.
        """
        record = self._require_record()
        if self._earlier is None:  # in a node's first iteration, anything may be due
            parents = {path[:-1] for path in record.copies.marks}
            self._changed = record.copies.marks.keys() - parents | self._sampled.keys()
            self._usual_steps = Counter(id(tracker.optimizer) for tracker in self._trackers)
        if self._stepped is None or self._steps != self._usual_steps:
            _refuse("some of the step's optimizer steps may be missing")
        may_delay = bool(self._client.optimizers())  # cross_barrier updates the weights later
        if may_delay or self._begun != self._steps.total():
            _refuse("an optimizer may not have completed its step")
        trained = {id(p) for part in self._parts.optimizers.values() for p in parameters_of(part)}
        for (name,) in self._mark_weights().list_changed(self._stepped):
            if trained.intersection(map(id, self._weights[name])):
                raise UsageError(f"the weights of {name!r} have changed after the optimizer step")
        with ExitStack() as stack:
            for name, part in extras.items():
                if self._is_pending_scheduler(record, name, part):
                    for group in part.optimizer.param_groups:
                        stack.callback(group.update, dict(group))
                    stack.callback(part.load_state_dict, record.values[name])
                    part.step()
            now = self._copy_state().copies
            usual = self._changed | list_unequal(self._earlier or {}, record.copies.samples)
            done = now.list_changed(record.copies) | list_unequal(
                now.samples, record.copies.samples
            )
            for path in sorted(usual - done, key=repr):
                is_part = path[0] in extras or path in self._sampled
                if is_part and not isinstance(extras.get(path[0]), LRScheduler):
                    _refuse(f"the step has yet to change {format_path(path)}")
            yield

    def _is_pending_scheduler(self, record: _Record, name: str, part: Any) -> bool:
        if not isinstance(part, LRScheduler) or isinstance(part, ReduceLROnPlateau):
            return False
        path = name, "last_epoch"
        last = record.copies.marks.get(path)
        if last is None:
            _refuse(f"state.{name} does not tell whether it has stepped")
        if part.last_epoch != last or path not in self._changed:
            return False
        if self._regular[name] < _REGULAR_STEPS:
            _refuse(f"state.{name} may have yet to step")
        return True


def _refuse(reason: str) -> NoReturn:
    raise GradsumError(reason, hint=_UPDATE_FIRST)


def _choose_sampled(parameters: list[Any]) -> list[torch.Tensor]:
    """Return a few parameters from all over a module, trainable ones if it has any."""
    plain = [p for p in parameters if not is_lazy(p) and can_sample(to_local(p))]
    chosen = [p for p in plain if p.requires_grad] or plain
    return chosen[:: max(1, math.ceil(len(chosen) / _SAMPLED_WEIGHTS))]


def _list_buffers(parts: Parts) -> dict[Path, tuple[Module, str]]:
    """Return the owner and the name of each buffer that a checkpoint has."""
    return {
        (part, f"{prefix}.{name}".lstrip(".")): (module, name)
        for part, model in parts.modules.items()
        for prefix, module in model.named_modules()
        for name, _ in module.named_buffers(recurse=False)
        if name not in get_unsaved_buffers(module)
    }

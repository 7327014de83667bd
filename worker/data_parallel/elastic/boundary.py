"""Remembers the last step boundary, so that a node can save it if the job fails within a step.

Until its optimizer steps, an iteration leaves the weights and the optimizer's state alone, but it
advances buffers, generators, hyperparameters and the script's values. Only those are copied.

After an optimizer step there is no way back. The iteration then counts as complete if it has
changed all that the one before did; a scheduler that steps in every iteration is stepped for it.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, Final, NoReturn

import torch
from torch.nn import Module
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from gradsum.errors import GradsumError, UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.modules import get_unsaved_buffers
from gradsum.worker.data_parallel.elastic.value_copies import (
    Copies,
    Path,
    format_path,
    read_version,
)
from gradsum.worker.steps.optimizer_wrappers import parameters_of
from gradsum.worker.steps.parts import Parts
from gradsum.worker.steps.tracker import Step, StepListener, StepTracker
from gradsum.worker.steps.weights import to_local

_SLOW_SECONDS: Final = 0.02  # of a record; with _SLOW_SHARE of a step, for _SLOW_STEPS in a row
_SLOW_SHARE: Final = 0.1
_SLOW_STEPS: Final = 20
_REGULAR_STEPS: Final = 2  # after which a scheduler is known to step in every iteration
_UPDATE_FIRST: Final = "update the State before any collective that follows optimizer.step()"


@dataclass
class _Record:
    copies: Copies
    values: dict[str, Any]
    buffers: list[tuple[Module, str, torch.Tensor]]
    options: list[tuple[dict[str, Any], dict[str, Any]]]  # each parameter group, and its copy
    process: dict[str, Any]
    versions: dict[str, int]  # of each module's parameters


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
        self._earlier: Copies | None = None
        self._written: set[Path] = set()
        self._begun = self._slow_steps = 0
        self._raises_versions = False
        self._steps: Counter[int] = Counter()  # since the boundary, by the optimizer's ID
        self._usual_steps: Counter[int] = Counter()  # in the iteration before it
        self._regular: Counter[str] = Counter()  # the iterations in a row, by scheduler
        self._recorded_at = time.monotonic()

    def begin_step(self, step: Step) -> None:
        self._begun += 1

    def end_step(self, step: Step) -> None:
        self._steps[id(step.optimizer)] += 1

    @property
    def has_stepped(self) -> bool:
        """Whether an optimizer may have written the weights since the boundary.

        DistributedOptimizer waits for its sums inside ``step()``. The weights' versions tell
        whether it got any further, if the optimizer is known to raise them.
        """
        return bool(self._steps) or (self._begun > 0 and not self._raises_versions)

    def record(self) -> None:
        """Note that this is a step boundary. It never raises, since training does not need it."""
        if self._slow_steps >= _SLOW_STEPS:
            return
        start, before, self._record = time.monotonic(), self._record, None
        if before is not None:
            self._written.update(before.copies.list_written())
        try:
            self._record = self._copy_state()
            self._require_speed(start)
        except Exception as error:
            self._record = None
            self._obstacle = error if isinstance(error, UsageError) else UsageError(repr(error))
            text = "if the job fails, its survivors cannot save: %s"
            self._client.warn_once(text, self._obstacle)
        if self._steps:
            self._compare_steps(before)
        self._begun, self._steps, self._recorded_at = 0, Counter(), start

    def _copy_state(self) -> _Record:
        copies = Copies(self._written)
        buffers = [
            (module, name, copies.copy_value(path, getattr(module, name, None)))
            for path, (module, name) in self._buffers.items()
        ]
        options = []
        for name, optimizer in self._parts.optimizers.items():
            for index, group in enumerate(optimizer.param_groups):
                own = {k: v for k, v in group.items() if k not in ("params", "param_names")}
                options.append((group, copies.copy_value((name, index), own)))
        values = {name: copies.copy_value((name,), v) for name, v in self._get_values().items()}
        versions = self._read_versions()
        copies.marks |= {(name,): version for name, version in versions.items()}
        process = self._optimizers.save_process_state()
        return _Record(copies, values, buffers, options, process, versions)

    def _read_versions(self) -> dict[str, int]:
        return {name: sum(map(read_version, own)) for name, own in self._weights.items()}

    def _require_speed(self, start: float) -> None:
        seconds = time.monotonic() - start
        is_slow = seconds > max(_SLOW_SECONDS, _SLOW_SHARE * (start - self._recorded_at))
        self._slow_steps = self._slow_steps + 1 if is_slow else 0
        if self._slow_steps >= _SLOW_STEPS:
            raise UsageError(
                f"copying the State's values would take {seconds:.2f} s of each step",
                hint="keep large values as tensors, which state_dict() returns without a copy",
            )

    def _compare_steps(self, before: _Record | None) -> None:
        """Note what the iteration that has just ended has done."""
        self._usual_steps, self._earlier = self._steps, before and before.copies
        if before is None or self._record is None:
            self._regular.clear()
            return
        self._raises_versions = before.versions != self._record.versions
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
        for name, version in self._read_versions().items():
            if version != record.versions[name]:
                raise UsageError(f"the weights of {name!r} have changed within the step")
        for path in record.copies.list_written():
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
        if self._earlier is None or self._steps != self._usual_steps:
            _refuse("some of the step's optimizer steps may be missing")
        may_delay = bool(self._client.optimizers())  # cross_barrier updates the weights later
        if may_delay or self._begun != self._steps.total():
            _refuse("an optimizer may not have completed its step")
        with ExitStack() as stack:
            for name, part in extras.items():
                if self._is_pending_scheduler(record, name, part):
                    for group in part.optimizer.param_groups:
                        stack.callback(group.update, dict(group))
                    stack.callback(part.load_state_dict, record.values[name])
                    part.step()
            now = self._copy_state().copies
            pending = record.copies.list_changed(self._earlier) - now.list_changed(record.copies)
            for path in sorted(pending, key=repr):
                is_part = path[0] in extras or path in ((name,) for name in self._weights)
                if is_part and not isinstance(extras.get(path[0]), LRScheduler):
                    _refuse(f"the step has yet to change {format_path(path)}")
            yield

    def _is_pending_scheduler(self, record: _Record, name: str, part: Any) -> bool:
        if not isinstance(part, LRScheduler) or isinstance(part, ReduceLROnPlateau):
            return False
        path = name, "last_epoch"
        last, earlier = (
            record.copies.marks.get(path),
            self._earlier and self._earlier.marks.get(path),
        )
        if last is None:
            _refuse(f"state.{name} does not tell whether it has stepped")
        if part.last_epoch != last or last == earlier:
            return False
        if self._regular[name] < _REGULAR_STEPS:
            _refuse(f"state.{name} may have yet to step")
        return True


def _refuse(reason: str) -> NoReturn:
    raise GradsumError(reason, hint=_UPDATE_FIRST)


def _list_buffers(parts: Parts) -> dict[Path, tuple[Module, str]]:
    """Return the owner and the name of each buffer that a checkpoint has."""
    return {
        (part, f"{prefix}.{name}".lstrip(".")): (module, name)
        for part, model in parts.modules.items()
        for prefix, module in model.named_modules()
        for name, _ in module.named_buffers(recurse=False)
        if name not in get_unsaved_buffers(module)
    }

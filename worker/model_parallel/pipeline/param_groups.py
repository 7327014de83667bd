"""Moves parameters between the optimizers of stages, whose parameter groups may differ.

An optimizer keeps all its groups, even empty ones, because schedulers refer to them by index. A
parameter joins a group with the hyperparameters and schedule that it had, or else a new group.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable
from typing import Any, Final

from torch import Tensor
from torch.optim import Optimizer

from gradsum.errors import UsageError
from gradsum.worker.compat import patches
from gradsum.worker.compat.optimizers import LAST_RATES
from gradsum.worker.model_parallel.pipeline.optimizers import CombinedOptimizer
from gradsum.worker.tensors.serialization import decode, encode

_PER_GROUP: Final = "base_lrs lr_lambdas min_lrs max_lrs base_momentums max_momentums".split()

_schedulers: Final[weakref.WeakKeyDictionary[Optimizer, list[Any]]] = weakref.WeakKeyDictionary()


def track_schedulers(optimizer: Optimizer) -> None:
    """Record the learning rate schedulers that are created for ``optimizer`` from now on."""
    _schedulers[optimizer] = []
    patches.SCHEDULER_INIT.install(_record_scheduler)


def _record_scheduler(init: Callable[..., None], scheduler: Any, *args: Any, **kwargs: Any) -> None:
    init(scheduler, *args, **kwargs)
    _schedulers.get(scheduler.optimizer, []).append(weakref.ref(scheduler))


class ParamGroups:
    """The parameter groups of an optimizer, and its schedulers' values for each of them.

    Attributes:
        descriptions: Each group's serialized hyperparameters and schedule.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self._groups = optimizer.param_groups
        self._is_combined = isinstance(optimizer, CombinedOptimizer)
        self._schedulers = [scheduler for ref in _schedulers[optimizer] if (scheduler := ref())]
        self._lists = [(s, key) for s in self._schedulers for key in _PER_GROUP if key in vars(s)]
        self._functions: dict[str, Any] = {}
        self.descriptions = [self._describe(index) for index in range(len(self._groups))]

    def find_group(self, name: str, index: int, description: bytes) -> int:
        """Return the index of the group for a parameter from group ``index`` of another rank."""
        if self.descriptions[index : index + 1] == [description]:
            return index
        if self._is_combined:  # a similar group may belong to another optimizer
            raise UsageError(
                f"cannot move {name!r} to another stage, whose parameter group {index} differs",
                tensor=name,
                hint="give several optimizers the same groups and schedulers on all stages",
            )
        if description not in self.descriptions:
            self._add_group(name, *decode(description))
            self.descriptions.append(description)
        return self.descriptions.index(description)

    def _describe(self, index: int) -> bytes:
        options, schedule = {}, []
        for key, value in sorted(self._groups[index].items()):
            if key not in ("params", "param_names"):
                with contextlib.suppress(TypeError):  # such as a dtype, which all groups share
                    options[key] = encode(value)
        for scheduler, key in self._lists:
            if callable(value := vars(scheduler)[key][index]):
                function, value = value, _sample_function(value, scheduler.last_epoch)
                self._functions[value] = function
            schedule.append((key, value))
        return encode((options, schedule))

    def _add_group(self, name: str, options: dict[str, bytes], schedule: list[Any]) -> None:
        if not self._can_schedule(options, schedule):
            raise UsageError(
                f"cannot move {name!r} to another stage, whose scheduler lacks its parameter group",
                tensor=name,
                hint="create the same groups and schedulers on all stages; groups may be empty",
            )
        group: dict[str, Any] = self._groups[0] | {"params": []}
        for key, data in options.items():
            value, own = decode(data), group.get(key)
            are_tensors = isinstance(value, Tensor) and isinstance(own, Tensor)
            group[key] = value.to(group[key].device) if are_tensors else value
        self._groups.append(group)
        for (scheduler, key), (_, value) in zip(self._lists, schedule, strict=True):
            vars(scheduler)[key] = [*vars(scheduler)[key], self._functions.get(value, value)]
        for scheduler in self._schedulers:
            vars(scheduler).get(LAST_RATES, []).append(group["lr"])

    def _can_schedule(self, options: dict[str, bytes], schedule: list[Any]) -> bool:
        """Return whether this rank's schedulers can be extended by another rank's group."""
        has_unknown_lists = any(
            isinstance(value, list | tuple) and len(value) == len(self._groups)
            for scheduler in self._schedulers
            if not type(scheduler).__module__.startswith("torch.")
            for key, value in vars(scheduler).items()
            if key not in (*_PER_GROUP, LAST_RATES)
        )
        has_unknown_scheduler = "initial_lr" in options and not self._schedulers
        return (
            not (has_unknown_lists or has_unknown_scheduler)
            and [key for key, _ in schedule] == [key for _, key in self._lists]
            and all(value in self._functions for key, value in schedule if key == "lr_lambdas")
        )


def _sample_function(function: Callable[[int], float], step: int) -> str:
    """Identify a schedule by its values from ``step`` on, since functions cannot be sent."""
    values = []
    for ahead in (0, *(1 << power for power in range(20))):
        with contextlib.suppress(Exception):  # it may be undefined after the last step
            values.append(float(function(step + ahead)))
    return repr(values)

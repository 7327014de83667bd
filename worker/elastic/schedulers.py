"""Finds the schedulers of optimizers, and reads, probes and moves their progress."""

from __future__ import annotations

import bisect
import copy
import math
import warnings
from collections.abc import Iterator, Mapping
from typing import Any, Final

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from gradsum.worker.compat.optimizers import LAST_RATES
from gradsum.worker.elastic.leaves import Keys
from gradsum.worker.steps.parts import Parts
from gradsum.worker.steps.schedulers import list_outer_schedulers, select_schedulers

Scalars = dict[Keys, Any]
"""The numbers and texts of a state dict, by the keys that lead to them."""

_SCALARS: Final = (type(None), int, float, str)
_POSITIONS: Final = (0, *(1 << power for power in range(21)))


def find_schedulers(parts: Parts) -> list[tuple[str, LRScheduler]]:
    """Return the outermost schedulers that are no parts, each with the name of its optimizer.

    An optimizer does not know its schedulers, so this visits all objects once.
    """
    if not parts.optimizers:
        return []
    held = set(map(id, parts.values()))
    found = [each for each in list_outer_schedulers() if id(each) not in held]
    return [
        (name, each)
        for name, optimizer in parts.optimizers.items()
        for each in select_schedulers(found, optimizer)
    ]


def read_plain_state(scheduler: LRScheduler) -> dict[str, Any]:
    """Return a scheduler's state dict without other objects, such as a subclass's model."""
    return {key: value for key, value in scheduler.state_dict().items() if _is_plain(value)}


def _is_plain(value: Any) -> bool:
    if isinstance(value, dict):
        return all(map(_is_plain, value.values()))
    if isinstance(value, list | tuple):
        return all(map(_is_plain, value))
    return isinstance(value, (*_SCALARS, torch.Tensor))


def list_scalars(state: Mapping[str, Any]) -> Scalars:
    """Return the scalars of a state dict. The last rates follow from the optimizer."""
    return dict(_walk_scalars((), state))


def _walk_scalars(keys: Keys, value: Any) -> Iterator[tuple[Keys, Any]]:
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            if key != LAST_RATES and type(key) in (str, int):
                yield from _walk_scalars((*keys, key), item)
    elif isinstance(value, float):  # may be NumPy's
        yield keys, float(value)
    elif type(value) in (*_SCALARS, bool):
        yield keys, value


def find_position(scalars: Scalars) -> int:
    """Return how many steps a scheduler has taken. A chain has no count of its own."""
    return int(max((n or 0 for keys, n in scalars.items() if keys[-1] == "last_epoch"), default=0))


def read_position(scheduler: LRScheduler) -> int:
    """Return how many steps a scheduler has taken."""
    return find_position(list_scalars(scheduler.state_dict()))


def write_scalars(scheduler: LRScheduler, scalars: Scalars) -> None:
    """Put scalars into a scheduler's state, and give it the optimizer's rates as its last ones."""
    state = _replace_scalars((), scheduler.state_dict(), scalars)
    if LAST_RATES in state:
        state[LAST_RATES] = [copy.deepcopy(g["lr"]) for g in scheduler.optimizer.param_groups]
    scheduler.load_state_dict(state)


def _replace_scalars(keys: Keys, value: Any, scalars: Scalars) -> Any:
    if keys in scalars:
        return scalars[keys]
    if not isinstance(value, dict | list):
        return value
    if not any(other[: len(keys)] == keys for other in scalars):
        return value  # the script may share it
    result = copy.copy(value)
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        result[key] = _replace_scalars((*keys, key), item, scalars)
    return result


def compute_rates(scheduler: LRScheduler, position: int) -> list[float] | None:
    """Return the rates at a position, if a formula of the script's own gives them from it alone."""
    is_stock = type(scheduler).__module__ == LRScheduler.__module__
    if is_stock and not isinstance(scheduler, LambdaLR):
        return None
    twin: Any = copy.copy(scheduler)
    twin.last_epoch = position
    if isinstance(scheduler, LambdaLR):  # whose callable objects may count their calls
        twin.lr_lambdas = list(map(copy.copy, scheduler.lr_lambdas))
    twin.optimizer = object.__new__(Optimizer)
    twin.optimizer.defaults = scheduler.optimizer.defaults
    twin.optimizer.param_groups = [g | {"lr": math.nan} for g in scheduler.optimizer.param_groups]
    try:
        with warnings.catch_warnings(action="ignore"):  # that get_lr is called outside of step()
            rates = [float(rate) for rate in twin.get_lr()]
    except Exception:  # the position may be beyond the end of the schedule
        return None
    return None if any(map(math.isnan, rates)) else rates


def sample_formula(scheduler: LRScheduler) -> list[list[float] | None]:
    """Return ``compute_rates`` at position 0, and at ever later ones."""
    return [compute_rates(scheduler, position) for position in _POSITIONS]


def measure_hold(scheduler: LRScheduler, position: int) -> int | None:
    """Return after how many more steps a LambdaLR leaves the rates of a position, if it does."""
    if not isinstance(scheduler, LambdaLR):
        return None
    rates = compute_rates(scheduler, position)

    def has_left(steps: int) -> bool:
        return compute_rates(scheduler, position + steps) != rates

    bound = next(filter(has_left, _POSITIONS[1:]), None)
    if bound is None:
        return None
    return bisect.bisect_left(range(bound), True, lo=bound // 2 + 1, key=has_left)


def are_close(first: list[float] | None, second: list[float]) -> bool:
    """Return whether rates are equal, even if one side was kept in a float32 tensor."""
    if first is None or len(first) != len(second):
        return False
    return all(math.isclose(a, b, rel_tol=2e-7) for a, b in zip(first, second, strict=True))

"""Compares hosted tables with the script's optimizers, which see only their anchors."""

from __future__ import annotations

import functools
import gc
import logging
import weakref
from collections import Counter
from collections.abc import Callable, Collection
from typing import Any, Final

from torch import Tensor, optim
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from gradsum.errors import UsageError
from gradsum.proto.tables import TableSpec
from gradsum.strict import warn_of_result
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.data_parallel.optimizer.gradients import Gradients
from gradsum.worker.steps.optimizer_wrappers import find_inner_optimizers
from gradsum.worker.steps.tracker import parameters_of
from gradsum.worker.tensors import anchors

_CLASSES: Final[dict[str, tuple[type[Optimizer], ...]]] = {
    "sgd": (optim.SGD,),
    "adagrad": (optim.Adagrad,),
    "sparse_adam": (optim.SparseAdam, optim.Adam, optim.AdamW),
}
_OPTIONS: Final = {
    "sgd": (),
    "adagrad": ("eps", "initial_accumulator_value"),
    "sparse_adam": ("eps", "betas"),
}
_UNSUPPORTED: Final = ("momentum", "weight_decay", "lr_decay", "amsgrad")
_OWN_HINT: Final = "pass both optimizer= and lr= to give the table a rule of its own"
_IDLE_HINT: Final = (
    "put its parameters() in an optimizer that steps, even if it has its own optimizer= and lr=, "
    "or call requires_grad_(False)"
)
_SEARCH_AFTER: Final = 2  # steps of one optimizer that pass over a table with a gradient
_WARN_AFTER: Final = 100  # such steps or first backward passes, even if the anchor has an optimizer
_log = logging.getLogger("gradsum.worker")


def find_group(optimizer: Optimizer, anchor: Tensor) -> dict[str, Any]:
    """Return the parameter group of an anchor, or an empty one."""
    return next((g for g in optimizer.param_groups if any(p is anchor for p in g["params"])), {})


class RuleCheck:
    """Reports rows that would not train as a parameter of the script's optimizer does.

    A table with both ``optimizer=`` and ``lr=`` has a rule of its own, which may differ.
    """

    def __init__(self, spec: TableSpec, chosen: Collection[str]) -> None:
        self._spec, self._chosen = spec, chosen
        self._compared: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._rates: tuple[float, float] | None = None  # the table's and its group's, at first
        self._has_state = False  # from the steps of an optimizer

    def compare(
        self, optimizer: Optimizer, anchor: Tensor, group: dict[str, Any], lr: float | None
    ) -> None:
        """Check a step of the table, whose own learning rate is ``lr``, before it is applied.

        Raises:
            UsageError: If the rule differs from the optimizer's, and the script has not chosen so.
        """
        name, rate = type(optimizer).__name__, group.get("lr")
        is_own = lr is not None and "optimizer" in self._chosen
        if optimizer not in self._compared:
            chosen = {*self._chosen, *(() if lr is None else ("lr",))}
            text = _check_rule(self._spec, chosen, optimizer, anchor)
            self._compared.add(optimizer)
            self._rates = None if is_own or lr is None or rate is None else (lr, float(rate))
            if text:
                self._warn(text)
            elif self._has_state and not is_own:
                self._warn(
                    f"keeps its optimizer state, although a new {name} steps it: to reset that "
                    "state, call table.load(table.fetch_weight()) on all ranks"
                )
        elif self._rates is not None and rate is not None and self._rates != (lr, float(rate)):
            if lr == self._rates[0]:  # else the script has a schedule for the table
                self._warn(f"keeps lr={lr} while {name}'s rate changes: omit lr=, or {_OWN_HINT}")
            self._rates = None
        self._has_state = len(self._spec.fields) > 1

    def forget_state(self) -> None:
        """Record that the table's optimizer state was loaded, or is meant to be continued."""
        self._has_state = False

    def _warn(self, text: str) -> None:
        warn_of_result(_log, "table %r %s", self._spec.name, text)


def _check_rule(
    spec: TableSpec, chosen: Collection[str], optimizer: Optimizer, anchor: Tensor
) -> str | None:
    """Refuse an update that differs from the optimizer's, unless the script has chosen it.

    Return the text of a warning if the script has chosen only a part of the difference.

    Args:
        chosen: The names of the table's arguments that the script has passed.
    """
    group, inner = find_group(optimizer, anchor), find_inner_optimizers(optimizer)
    holding = [opt for opt in inner if find_group(opt, anchor)]  # with ZeRO, on one rank
    optimizer = (holding or inner or [optimizer])[-1]
    options, name = getattr(optimizer, "defaults", {}) | group, type(optimizer).__name__
    is_own = "optimizer" in chosen and "lr" in chosen
    if not isinstance(optimizer, _CLASSES[spec.optimizer]):
        if is_own:
            return None
        rule = next((k for k, kinds in _CLASSES.items() if isinstance(optimizer, kinds)), None)
        rate = "" if "lr" in chosen else f" with the learning rate of {name}"
        hint = f"pass optimizer={rule!r} to the table, or {_OWN_HINT}" if rule else _OWN_HINT
        text = f"uses {_CLASSES[spec.optimizer][0].__name__}{rate}, not the rule of {name}"
        if "optimizer" not in chosen:
            raise UsageError(f"table {spec.name!r} {text}", tensor=spec.name, hint=hint)
        return f"{text}: {hint}"
    lacks, hints = [], []
    for key in _OPTIONS[spec.optimizer]:
        own = getattr(spec, key)
        value = options.get(key, own)
        value = tuple(map(float, value)) if key == "betas" else value
        if value != own and not (is_own and key in chosen):
            lacks.append(f"{key}={value}")
            hints.append(f"pass {key}= to the table")
    if not is_own and (ignored := [f"{k}={options[k]}" for k in _UNSUPPORTED if options.get(k)]):
        lacks += ignored
        hints.append(_OWN_HINT)
    if not lacks:
        return None
    text = f"trains without {name}'s {', '.join(lacks)}"
    hint = "; ".join(hints)
    if not is_own:
        raise UsageError(f"table {spec.name!r} {text}", tensor=spec.name, hint=hint)
    return f"{text}: {hint}"


@functools.cache
def install_hooks() -> None:
    """Observe the steps of all optimizers. Call this after creating a StepTracker."""
    register_optimizer_step_pre_hook(_before_step)
    register_optimizer_step_post_hook(_after_step)


@untraced
def _before_step(
    optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    """Hide the anchors' gradients from SparseAdam, which rejects dense ones."""
    if not isinstance(optimizer, optim.SparseAdam):
        return None
    if not (tables := anchors.find_tables(parameters_of(optimizer))):
        return None

    def hide_after(closure: Callable[[], Any] | None) -> Any:
        loss = None if closure is None else closure()
        for table in tables:
            table.hide_anchor_gradient()
        return loss

    if callable(closure := kwargs.get("closure")):
        return args, kwargs | {"closure": functools.partial(hide_after, closure)}
    if len(args) > 1 and callable(args[1]):  # args[0] is the optimizer
        return (args[0], functools.partial(hide_after, args[1]), *args[2:]), kwargs
    hide_after(None)
    return None


@untraced
def _after_step(optimizer: Optimizer, *_: object) -> None:
    for table in anchors.list_tables():
        table.restore_anchor_gradient()
        table.idle.count_step(optimizer, table.anchor)


class IdleCheck:
    """Reports a table whose gradients no optimizer applies.

    It is an error if the script has given the table a rule or a rate, but no optimizer that could
    ever apply it. Any other table may be left out on purpose, and gets one warning.
    """

    def __init__(self, client: Client, name: str, has_rule: bool) -> None:
        self._client, self._name = client, name
        self._must_step = has_rule  # until its first step
        self._passes = 0  # before the first step
        self._missed: Counter[int] | None = None  # steps by optimizer, since an unapplied gradient
        self._searched: set[int] = set()  # the optimizers whose steps have caused a search
        self._has_warned = False

    def count_pass(self, anchor: Tensor) -> None:
        """Count a backward pass that has reached the table."""
        self._missed = self._missed or Counter()
        self._passes += 1
        if self._passes == _WARN_AFTER:
            self._warn(f"it has had {_WARN_AFTER} backward passes but no step")
        elif self._passes < _WARN_AFTER:  # the steps of cross_barrier run no hooks
            owners = self._client.features.select(Gradients)
            if not any(owner.holds({id(anchor)}) for owner in owners):
                for owner in owners if self._passes > _SEARCH_AFTER else ():
                    if owner.windows:
                        self._search(owner, anchor)

    def count_step(self, optimizer: Optimizer, anchor: Tensor) -> None:
        """Count the step of any optimizer, if the table's gradient is still waiting."""
        if self._missed is not None and anchor.requires_grad:
            self._missed[id(optimizer)] += 1
            if (count := self._missed[id(optimizer)]) == _SEARCH_AFTER:
                self._search(optimizer, anchor)
            elif count == _WARN_AFTER:
                self._warn(f"{type(optimizer).__name__} has taken {count} steps without it")

    def mark_step(self) -> None:
        """Record a step of the table."""
        self._passes, self._missed = _WARN_AFTER, None
        self._must_step = False

    def _search(self, cause: object, anchor: Tensor) -> None:
        if id(cause) not in self._searched and not self._has_warned:
            self._searched.add(id(cause))
            if anchor in _find_optimized():
                return
            # The search misses the objects that gc.freeze() has hidden.
            if self._must_step and any(obj is cause for obj in gc.get_objects()):
                raise UsageError(
                    f"table {self._name!r} does not train, since its anchor is in no optimizer",
                    tensor=self._name,
                    hint=_IDLE_HINT,
                )
            self._warn("its anchor is in no optimizer")

    def _warn(self, reason: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            text = "table %r does not train, since %s: %s"
            warn_of_result(_log, text, self._name, reason, _IDLE_HINT)


def _find_optimized() -> set[Tensor]:
    """Return the parameters of all optimizers, including those that have not stepped yet."""
    optimizers = (obj for obj in gc.get_objects() if issubclass(type(obj), Optimizer))
    groups = (group for obj in optimizers for group in vars(obj).get("param_groups", ()))
    return {parameter for group in groups for parameter in group["params"]}

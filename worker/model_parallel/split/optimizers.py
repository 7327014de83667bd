"""Checks that an optimizer's update does not depend on how a model is split.

A copy of the optimizer trains a toy model twice: whole, and in two parts as two ranks would.
"""

from __future__ import annotations

import functools
import logging
import threading
import weakref
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, optim
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from gradsum.errors import UsageError
from gradsum.strict import warn_of_result
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.tensors import suspend_debugging
from gradsum.worker.features.trials import InconclusiveTrial
from gradsum.worker.model_parallel.split.toy_optimizer import (
    STEPS,
    Sandbox,
    Toy,
    find_class,
    train_toys,
)
from gradsum.worker.steps.optimizer_wrappers import parameters_of
from gradsum.worker.tensors.holders import Holders, find_holders
from gradsum.worker.tensors.random_state import RandomState

_ELEMENTWISE: Final = (
    *(optim.SGD, optim.ASGD, optim.Adam, optim.AdamW, optim.NAdam, optim.RAdam, optim.SparseAdam),
    *(optim.Adamax, optim.Adagrad, optim.Adadelta, optim.RMSprop, optim.Rprop),
)
"""The classes that need no trial. Their subclasses do."""

_HINT: Final = (
    "use an elementwise optimizer, such as AdamW or SGD, for the split parameters, and clip with "
    "gradsum.clip_grad_norm_ or Pipeline's max_grad_norm="
)

_log = logging.getLogger("gradsum.worker")
_lock: Final = threading.Lock()
_unchecked: Final[weakref.WeakKeyDictionary[Optimizer, int]] = weakref.WeakKeyDictionary()
_passed: Final[weakref.WeakSet[Optimizer]] = weakref.WeakSet()


class _Kind(NamedTuple):
    """A real parameter that stands for all with the same options, dimensions and kind of split."""

    group: int
    parameter: Tensor
    holders: Holders | None  # None if all ranks hold it


def check_before_step(optimizer: Optimizer, world_size: int) -> None:
    """Check an optimizer with a new group before its next step. It may not be complete yet."""
    if find_class(optimizer) not in _ELEMENTWISE:
        with _lock:
            _passed.discard(optimizer)
            _unchecked[optimizer] = world_size


@functools.cache
def watch_steps() -> None:
    """Run the checks of ``check_before_step``. torch allows no new hook during a step."""
    register_optimizer_step_pre_hook(_before_step)


@untraced
def _before_step(optimizer: Optimizer, *_: Any) -> None:
    if not _unchecked:
        return
    with _lock:
        waiting = list(_unchecked.items())
    stepped = set(map(id, parameters_of(optimizer)))
    # A wrapper such as SAM may only ever step the optimizer inside it.
    for other, world_size in waiting:
        if not stepped.isdisjoint(map(id, parameters_of(other))):
            check_optimizer(other, world_size, is_partial=True)


def check_optimizer(optimizer: Optimizer, world_size: int, *, is_partial: bool) -> None:
    """Raise UsageError if an optimizer gives a split model other weights than a whole one.

    Args:
        is_partial: Whether the optimizer of one process would have further parameters.
    """
    if find_class(optimizer) not in _ELEMENTWISE and optimizer not in _passed:
        kinds = _list_kinds(optimizer, world_size)
        is_spread = is_partial or _is_spread(list(parameters_of(optimizer)))
        if is_spread and any(kind.holders for kind in kinds):
            _judge(optimizer, kinds)
            _passed.add(optimizer)
    with _lock:
        _unchecked.pop(optimizer, None)


def _is_spread(parameters: list[Tensor]) -> bool:
    """Return whether some rank holds only a part of these parameters."""
    records = find_holders(p for p in parameters if p.requires_grad)
    has_slices = any(each and each.rows for each in records)
    return has_slices or len({each and each.ranks for each in records}) > 1


def _list_kinds(optimizer: Optimizer, world_size: int) -> list[_Kind]:
    kinds: dict[Any, _Kind] = {}
    for index, group in enumerate(optimizer.param_groups):
        switches = [
            (name, bool(value) if isinstance(value, float) else value)
            for name, value in group.items()
            if isinstance(value, int | float | str)
        ]
        for parameter, holders in zip(group["params"], find_holders(group["params"]), strict=True):
            if holders and len(holders.ranks) >= world_size:
                holders = None
            key = *switches, parameter.dim(), holders and bool(holders.rows)
            if parameter.requires_grad:
                kinds.setdefault(key, _Kind(index, parameter, holders))
    return list(kinds.values())


def _judge(optimizer: Optimizer, kinds: list[_Kind]) -> None:
    name = type(optimizer).__name__
    groups = optimizer.param_groups
    # Otherwise each group may lie on one rank, where a statistic of the group is right.
    spans_ranks = len(groups) == 1 or any(_is_spread(group["params"]) for group in groups)
    try:
        is_wrong = _differs(optimizer, kinds, shares_groups=spans_ranks)
        is_doubtful = False
        if not (is_wrong or spans_ranks):
            is_doubtful = _differs(optimizer, kinds, shares_groups=True)
    except Exception as error:  # the optimizer may work with the real parameters only
        _warn_once(name, f"its trial on a toy model has ended with {error!r:.200}")
        return
    if is_wrong:
        records = [kind.holders for kind in kinds if kind.holders]
        holders = next((each for each in records if each.rows), records[0])
        raise UsageError(
            f"{name} computes statistics over whole tensors or models, since it trains a toy model "
            f"differently whole and in two parts, but {holders.label!r} is only one rank's part of "
            "a split model",
            tensor=holders.name,
            hint=_HINT,
        )
    if is_doubtful:
        _warn_once(name, "it computes statistics over each parameter group, which may span ranks")


def _differs(optimizer: Optimizer, kinds: list[_Kind], *, shares_groups: bool) -> bool:
    """Return whether toys get other weights in parts than whole. Raise if that cannot be told."""
    device = kinds[0].parameter.device
    before = RandomState(device)
    sandbox = Sandbox()
    try:
        with suspend_debugging(device), torch.inference_mode(False), torch.no_grad():
            whole, parts = _make_toys(kinds, shares_groups)
            try:
                differs = _compare(optimizer, whole, parts, sandbox, is_demanding=False)
            except Exception as error:
                try:
                    differs = _compare(optimizer, whole, parts, sandbox, is_demanding=True)
                except Exception:
                    raise error from None
        if differs and sandbox.is_random:
            raise InconclusiveTrial("its steps are random")
        return differs
    finally:
        before.restore()


class _Piece(NamedTuple):
    """Some rows of one toy of the whole model."""

    toy: int
    rows: Any = ...


def _make_toys(kinds: list[_Kind], shares_groups: bool) -> tuple[list[Toy], list[list[_Piece]]]:
    """Return a toy model, and what each of two ranks would hold of it."""
    generator = torch.Generator().manual_seed(0)
    toys: list[Toy] = []
    parts: list[list[_Piece]] = [[], []]
    for kind in kinds:
        is_sliced = bool(kind.holders and kind.holders.rows)
        for rank, part in enumerate(parts):
            if not rank or (kind.holders and not is_sliced):
                group = kind.group, 0 if shares_groups else rank
                toys.append(_draw_toy(kind.parameter, group, generator))
            rows = slice(2 * rank, 2 * rank + 2) if is_sliced else ...
            part.append(_Piece(len(toys) - 1, rows))
    return toys, parts


def _draw_toy(template: Tensor, group: tuple[int, int], generator: torch.Generator) -> Toy:
    """Return a toy whose gradients keep their direction, but vary widely in size."""
    shape = [4, 6, *[2] * template.dim()][: template.dim()]

    def draw(*size: int) -> Tensor:
        return torch.randn(size, generator=generator, dtype=torch.float32, device="cpu")

    sizes = 10 ** draw(STEPS, *[1] * len(shape))
    gradients = sizes * (draw(*shape) + draw(STEPS, *shape) / 2)
    weight = draw(*shape) / 1000  # small, so that tiny updates show
    if template.dim() > 1:  # AdamP has another rule for a gradient that is orthogonal to its weight
        gradients[0] -= weight * (gradients[0] * weight).sum() / weight.square().sum()
    return Toy(template, group, weight, gradients)


def _compare(
    optimizer: Optimizer,
    whole: list[Toy],
    parts: list[list[_Piece]],
    sandbox: Sandbox,
    *,
    is_demanding: bool,
) -> bool:
    train = functools.partial(train_toys, optimizer, sandbox=sandbox, is_demanding=is_demanding)
    expected = train(whole)
    if all(toy.weight.equal(weight) for toy, weight in zip(whole, expected, strict=True)):
        raise InconclusiveTrial("it leaves the toys unchanged")
    for part in parts:
        for (index, rows), found in zip(part, train(list(_select(whole, part))), strict=True):
            wanted = expected[index][rows]
            limit = 1e-4 * wanted.dist(whole[index].weight[rows]) + 1e-6 * wanted.norm()
            if found.dist(wanted) > limit:
                # The state of the generators would not tell, since other threads may draw too.
                if not all(map(torch.equal, train(whole), expected, strict=True)):
                    raise InconclusiveTrial("its steps are random")
                return True
    return False


def _select(whole: list[Toy], part: list[_Piece]) -> Iterator[Toy]:
    for index, rows in part:
        toy = whole[index]
        yield toy._replace(weight=toy.weight[rows], gradients=toy.gradients[:, rows])


@functools.cache
def _warn_once(name: str, reason: str) -> None:
    warn_of_result(
        _log,
        "%s sees only this rank's part of a split model, and may not be elementwise: %s. "
        "Statistics across ranks or stacked experts would be wrong; %s",
        name,
        reason,
        _HINT,
    )

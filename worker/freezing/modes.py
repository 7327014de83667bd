"""Keeps the blocks of a closed freezer in eval mode for as long as they are frozen.

A loop that closes its freezer and goes on calling ``model.train()`` must not start to apply dropout
in frozen blocks, or to update their statistics. The record is kept here, so that the model, its
copies and its pickles contain nothing of gradsum.
"""

from __future__ import annotations

import functools
import logging
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch.nn import Module, Parameter
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from gradsum.strict import warn_of_result
from gradsum.worker.compat import patches
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.freezing.behavior import Behavior

_log = logging.getLogger("gradsum.worker")


class Unit:
    """A block or the stem, whose modules count as frozen until a parameter requires gradients.

    Attributes:
        mode: The mode that ``train()`` has last asked for.
        behavior: That of the closed freezer.
    """

    behavior: Behavior

    def __init__(self, parameters: Sequence[Parameter], mode: bool) -> None:
        self._parameters: Mapping[int, Parameter] = dict(enumerate(parameters))
        self.mode = mode

    def is_frozen(self) -> bool:
        """Return whether no parameter requires gradients."""
        return not any(parameter.requires_grad for parameter in self._parameters.values())

    def weaken(self) -> None:
        """Stop keeping the parameters alive, whose hooks may refer to the model."""
        self._parameters = weakref.WeakValueDictionary(self._parameters)


class EncoderUnit(Unit):
    """The first layer of a ``TransformerEncoder`` that must not use nested tensors."""


_released: weakref.WeakKeyDictionary[Module, Unit] = weakref.WeakKeyDictionary()
_uncached: weakref.WeakKeyDictionary[Optimizer, Unit] = weakref.WeakKeyDictionary()


def keep_in_eval(unit: Unit, module: Module, behavior: Behavior) -> None:
    """Hold ``module`` in its present state until ``unit`` is unfrozen."""
    _install()
    unit.weaken()
    unit.behavior = behavior
    _released[module] = unit
    if not unit.is_frozen():
        _restore(module, unit)


def report_closed_cache(optimizer: Optimizer, block: Module) -> None:
    """Warn if ``optimizer`` takes another step while ``block`` is still frozen."""
    if block in _released:
        _uncached[optimizer] = _released[block]


@functools.cache
def _install() -> None:
    patches.MODULE_TRAIN.install(_train)
    register_optimizer_step_post_hook(_check_released)


def _train(original: Callable[..., Module], module: Module, /, *args: Any, **kwargs: Any) -> Module:
    result = original(module, *args, **kwargs)
    if (unit := _released.get(module)) is not None:
        unit.mode = module.training
        if not unit.is_frozen():
            _restore(module, unit)
        elif not isinstance(unit, EncoderUnit):
            module.training = False
    return result


def _restore(module: Module, unit: Unit) -> None:
    del _released[module]
    if isinstance(unit, EncoderUnit):
        vars(module)["use_nested_tensor"] = True
    else:
        module.training = unit.mode
        if unit.mode and _depends_on_mode(module):
            unit.behavior.report_change(
                "blocks that were unfrozen after AutoFreeze.close() return to training mode",
                "kept them in eval mode, without dropout and with fixed statistics",
            )


def _depends_on_mode(module: Module) -> bool:
    """Return whether a module has running statistics or a positive dropout rate."""
    state = vars(module)
    rates = (value for name, value in state.items() if name == "p" or "drop" in name)
    has_dropout = any(isinstance(rate, float) and rate > 0 for rate in rates)
    return has_dropout or bool(state.get("track_running_stats"))


@untraced
def _check_released(optimizer: Optimizer, *_: object) -> None:
    """Restore the mode of modules that were unfrozen after the last call of ``train()``."""
    if (first := _uncached.pop(optimizer, None)) is not None and first.is_frozen():
        first.behavior.report_change(
            "training continues without the feature cache that AutoFreeze.close() has closed",
            "left it open",
        )
    if unfrozen := {unit for unit in set(_released.values()) if not unit.is_frozen()}:
        for module, unit in list(_released.items()):
            if unit in unfrozen:
                _restore(module, unit)
        if any(unit.mode and not isinstance(unit, EncoderUnit) for unit in unfrozen):
            warn_of_result(
                _log,
                "blocks that AutoFreeze had frozen have trained for one step in eval mode: "
                "call model.train() after unfreezing them",
            )

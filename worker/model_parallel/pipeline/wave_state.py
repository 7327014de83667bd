"""Keeps the state dicts of a pipeline consistent when it trains in waves."""

from __future__ import annotations

import weakref
from typing import Any, Final

from torch import Tensor, nn
from torch.optim import Optimizer

from gradsum.errors import UsageError
from gradsum.worker.compat.modules import get_save_pre_hooks
from gradsum.worker.data_parallel.local_sgd.replicas import copy_to_host
from gradsum.worker.interfaces import Session
from gradsum.worker.steps.optimizer_wrappers import map_groups
from gradsum.worker.steps.tracker import StepListener, StepTracker, parameters_of
from gradsum.worker.tensors.holders import find_holders
from gradsum.worker.tensors.layouts import place_state
from gradsum.worker.tensors.saved_state import SavedState

_locked: Final[weakref.WeakSet[Any]] = weakref.WeakSet()


class WaveState(StepListener):
    """Refuses state dicts while updates are pending, and saves each pipeline's optimizer state.

    A checkpoint has the state of each parameter's lowest holder, which all pipelines load under
    another cut. The other holders add theirs as per-rank state, for an exact resume.
    """

    state_name = "waves"

    def __init__(self, session: Session, model: nn.Module, optimizer: Optimizer) -> None:
        modules: list[Any] = list(model.modules())
        self._rank, self._owners = session.rank, [*modules, optimizer]
        self._tracker = StepTracker(self, session, optimizer=optimizer)
        for module in modules:
            if _require_unlocked not in get_save_pre_hooks(module).values():
                module.register_state_dict_pre_hook(_require_unlocked)
                module.register_load_state_dict_pre_hook(_require_unlocked)
        optimizer.register_state_dict_pre_hook(_require_unlocked)
        optimizer.register_load_state_dict_pre_hook(_require_unlocked)

    def lock(self) -> None:
        """Make ``state_dict`` and ``load_state_dict`` of the model and optimizer raise an error."""
        _locked.update(self._owners)

    def unlock(self) -> None:
        """Allow state dicts to be read and loaded again."""
        _locked.difference_update(self._owners)

    def save_state(self, optimizer: Optimizer) -> SavedState:
        parameters, own = list(parameters_of(optimizer)), {}
        for parameter, holders in zip(parameters, find_holders(parameters), strict=True):
            if holders and holders.ranks[0] != self._rank:
                state = optimizer.state.get(parameter, {})
                moved = [k for k, v in state.items() if isinstance(v, Tensor) and not v.is_cpu]
                own[holders.name] = {k: copy_to_host(v) for k, v in state.items()}, moved
        return SavedState({}, own)

    def load_state(self, optimizer: Optimizer, state: SavedState | None) -> None:
        parameters = list(parameters_of(optimizer))
        groups = map_groups(optimizer)
        for parameter, holders in zip(parameters, find_holders(parameters), strict=True):
            if state and holders and holders.name in state.local:
                values, moved = state.local[holders.name]
                own = {k: copy_to_host(v) for k, v in values.items()}
                for key, value in own.items():
                    if key in moved or (isinstance(value, Tensor) and value.ndim):
                        own[key] = value.to(parameter.device)
                optimizer.state[parameter] = place_state(own, parameter, groups[parameter])


def _require_unlocked(owner: object, *_: Any) -> None:
    if owner in _locked:
        raise UsageError(
            f"cannot read or load the state dict of {type(owner).__name__} while the pipeline has "
            "minibatches in flight",
            hint="call pipe.flush() on all ranks first, or use gradsum.save_checkpoint",
        )

"""Steps DiLoCo's outer optimizer on the global parameters.

The user creates the optimizer from the model's parameters, and its state stays keyed by them. The
global parameters are swapped in during a step, so the state has their dtype and device.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

import torch

from gradsum.errors import UsageError
from gradsum.worker.compat.fsdp import shard_like
from gradsum.worker.data_parallel.local_sgd.replicas import ReplicaGroup, copy_to_host
from gradsum.worker.steps.optimizer_wrappers import map_groups, unwrap_optimizer
from gradsum.worker.steps.tracker import parameters_of
from gradsum.worker.steps.weights import to_local
from gradsum.worker.tensors.layouts import is_fused, place_state


class OuterOptimizer:
    """Wraps a torch optimizer that takes the negated mean delta as its gradient."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer = unwrap_optimizer(optimizer)
        self._loading: dict[str, Any] = {}
        self.restored: dict[torch.Tensor, dict[str, Any]] = {}
        """State from the inner optimizer's checkpoint. Until the next local step it overrides what
        is loaded into the outer optimizer itself, which DCP may have rounded."""
        self._stepping = False
        self._probed = False  # torch.distributed.checkpoint has filled the state with placeholders
        self.hooks = [
            optimizer.register_step_pre_hook(self._note_probe),
            optimizer.register_load_state_dict_pre_hook(lambda _, new: self._loading.update(new)),
            optimizer.register_load_state_dict_post_hook(self._undo_cast),
        ]

    def _note_probe(self, *_: object) -> None:
        self._probed |= not self._stepping and not self._optimizer.state

    def _undo_cast(self, optimizer: torch.optim.Optimizer) -> None:
        """Replace state that ``load_state_dict`` has rounded to the dtype of the model."""
        loaded, self._loading, self._probed = self._loading, {}, False
        keys = [key for group in loaded["param_groups"] for key in group["params"]]
        for key, parameter in zip(keys, parameters_of(optimizer), strict=True):
            for name, value in loaded["state"].get(key, {}).items():
                if isinstance(value, torch.Tensor) and value.dim():
                    optimizer.state[parameter][name] = value.clone()
        self._install(self.restored)

    def _install(self, states: dict[torch.Tensor, dict[str, Any]]) -> None:
        for parameter, state in states.items():
            self._optimizer.state.pop(parameter, None)
            if state:
                self._optimizer.state[parameter] = state

    def _require_held(self, parameters: Sequence[torch.Tensor]) -> None:
        held = set(parameters_of(self._optimizer))
        if missing := sum(parameter not in held for parameter in parameters):
            raise UsageError(
                f"the outer optimizer is missing {missing} parameters that the inner one trains",
                hint="call add_param_group() on both optimizers, or build the outer one over "
                "model.parameters()",
            )

    def step(
        self,
        parameters: Sequence[torch.Tensor],
        common: Sequence[torch.Tensor],
        deltas: Sequence[torch.Tensor],
    ) -> None:
        """Apply an outer step to ``common``, the global parameter values. Overwrites ``deltas``."""
        optimizer = self._optimizer
        self._require_held(parameters)
        if self._probed:
            optimizer.state.clear()
        values = dict(zip(parameters, common, strict=True))
        state, lists = optimizer.state, [group["params"] for group in optimizer.param_groups]
        groups = map_groups(optimizer)
        self._probed, self._stepping, self.restored = False, True, {}
        try:
            optimizer.state = defaultdict(dict)
            for (parameter, value), delta in zip(values.items(), deltas, strict=True):
                like = to_local(value) if is_fused(groups[parameter]) else delta
                value.grad = shard_like(_make_gradient(delta, like), value)
                placed = place_state(_place(state[parameter], value), value, groups[parameter])
                optimizer.state[value] = state[parameter] = placed
            for group in optimizer.param_groups:
                group["params"] = [values[p] for p in group["params"] if p in values]
            optimizer.step()
        finally:
            for parameter, value in values.items():
                state[parameter], value.grad = optimizer.state[value], None
            for group, held in zip(optimizer.param_groups, lists, strict=True):
                group["params"] = held
            optimizer.state, self._stepping = state, False

    def drop_nonfinite_state(self, parameter: torch.Tensor) -> None:
        """Reset a parameter's state if it has an infinity or a NaN, which would undo a load."""
        values = self._optimizer.state.get(parameter, {}).values()
        if not all(to_local(v).isfinite().all() for v in values if isinstance(v, torch.Tensor)):
            del self._optimizer.state[parameter]

    def save_state(
        self, parameters: dict[int, torch.Tensor], read: Callable[[torch.Tensor], torch.Tensor]
    ) -> dict[int, dict[str, Any]]:
        """Return the state of ``parameters``, with each tensor replaced by ``read(tensor)``."""
        state = {} if self._probed else self._optimizer.state
        return {
            index: {
                name: read(value) if isinstance(value, torch.Tensor) else value
                for name, value in state[parameter].items()
            }
            for index, parameter in parameters.items()
            if parameter in state
        }

    def load_state(
        self,
        saved: dict[int, dict[str, Any]],
        parameters: dict[int, torch.Tensor],
        common: dict[int, torch.Tensor],
    ) -> None:
        """Restore the result of ``save_state``."""
        self._probed = False
        for index, parameter in parameters.items():
            state = {name: copy_to_host(value) for name, value in saved.get(index, {}).items()}
            self.restored[parameter] = _place(state, common[index])
        self._install(self.restored)

    def get_options(self) -> list[dict[str, Any]]:
        """Return the hyperparameters of each group."""
        groups = self._optimizer.param_groups
        return [{key: group[key] for key in group if key != "params"} for group in groups]

    def set_options(self, options: list[dict[str, Any]]) -> None:
        """Set the hyperparameters of each group."""
        for group, group_options in zip(self._optimizer.param_groups, options, strict=True):
            group.update(group_options)

    def broadcast_state(self, group: ReplicaGroup) -> None:
        """Broadcast the optimizer's state and hyperparameters from the group's lowest rank."""
        parameters = list(parameters_of(self._optimizer))
        state = self._optimizer.state
        indices = [i for i, p in enumerate(parameters) if state.get(p) and not self._probed]
        options, indices = group.broadcast_value((self.get_options(), indices))
        self.set_options(options)
        for index, parameter in enumerate(parameters):
            own = state.pop(parameter, {})
            if index in indices:
                sent = group.broadcast_value({name: copy_to_host(v) for name, v in own.items()})
                state[parameter] = sent
        self._probed, self.restored = False, {}

    def place_state(self, parameter: torch.Tensor, common: torch.Tensor) -> None:
        """Convert a parameter's optimizer state to the dtype and device of its global value."""
        if parameter in self._optimizer.state:
            self._optimizer.state[parameter] = _place(self._optimizer.state[parameter], common)


def _make_gradient(delta: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
    """Return the negated delta with the layout of ``like``, in the delta's own memory."""
    if delta.stride() == like.stride():
        return delta.neg_()
    return delta.as_strided(like.shape, like.stride()).copy_(delta.neg())


def _place(state: dict[str, Any], common: torch.Tensor) -> dict[str, Any]:
    """Return a parameter's state with the dtype, device and sharding of its global value."""
    like, placed = to_local(common), dict(state)
    for name, value in state.items():
        if isinstance(value, torch.Tensor) and name != "step":
            dtype = like.dtype if value.is_floating_point() else value.dtype
            local = to_local(value).to(like.device, dtype)
            placed[name] = shard_like(local, common) if local.shape == like.shape else local
    return placed

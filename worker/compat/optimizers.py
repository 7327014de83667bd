"""The private attributes of optimizers, learning rate schedulers and GradScaler."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import Any, Final

from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from gradsum.worker.compat.missing import (
    make_getter,
    report_missing_names,
    resolve_private,
)

type _Hooks = Callable[[Optimizer], dict[int, Any]]

STEP_CALLED: Final = "_opt_called"  # of an optimizer; schedulers warn without it
SETS_STEP_CALLED: Final = "_wrapped_by_lr_sched"  # of its step()
LAST_RATES: Final = "_last_lr"  # of a scheduler and its state dict
INNER_SCHEDULERS: Final = "_schedulers"
SCHEDULER_STEPS: Final = "_step_count"
GROWTH_TRACKER: Final = "_growth_tracker"  # in GradScaler's state dict
HOOK_TABLES: Final = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")

get_optimizer_save_pre_hooks: _Hooks = make_getter("_optimizer_state_dict_pre_hooks")
get_optimizer_save_hooks: _Hooks = make_getter("_optimizer_state_dict_post_hooks")
get_optimizer_load_pre_hooks: _Hooks = make_getter("_optimizer_load_state_dict_pre_hooks")
get_optimizer_load_hooks: _Hooks = make_getter("_optimizer_load_state_dict_post_hooks")
get_scale_tensor: Callable[[GradScaler], Any] = make_getter("_scale")  # None before scale()


def has_step_hooks(optimizer: Optimizer) -> bool:
    """Return whether this optimizer has hooks of its own for ``step()``."""
    return any(map(vars(optimizer).get, HOOK_TABLES))


def find_unhooked_step(kind: type) -> Callable[..., Any] | None:
    """Return the function inside the ``step`` of this very class, if torch has added its hooks."""
    step: Any = vars(kind).get("step")
    return step.__wrapped__ if getattr(step, "hooked", False) else None


def is_zero_optimizer(optimizer: object) -> bool:
    """Return whether this is a ZeroRedundancyOptimizer, without importing that class."""
    return any(kind.__name__ == "ZeroRedundancyOptimizer" for kind in type(optimizer).__mro__)


def create_optimizer_state(optimizer: Optimizer) -> None:
    """Create the optimizer's state by a step with zero gradients and learning rates."""
    module = "torch.distributed.checkpoint.state_dict"
    resolve_private(lambda: import_module(module)._init_optim_state)(optimizer)


@report_missing_names("torch", "GradScaler with gradsum")
def has_unscaled(scaler: GradScaler, optimizer_id: int) -> bool:
    """Return whether ``scaler`` has unscaled the gradients of an optimizer's coming step."""
    state = scaler._per_optimizer_states.get(optimizer_id)
    return state is not None and state["stage"].name == "UNSCALED"


@report_missing_names("torch", "GradScaler with gradsum")
def list_overflow_flags(scaler: GradScaler, optimizer: Optimizer) -> list[Tensor]:
    """Return, for each device, whether ``scaler`` has found an overflow in this step."""
    return list(scaler._found_inf_per_device(optimizer).values())

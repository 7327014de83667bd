"""The private attributes of torch's DistributedDataParallel (DDP), and its reducer."""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from typing import Any

import torch

from gradsum.worker.compat.autograd import run_backward
from gradsum.worker.compat.missing import (
    report_missing_names,
)
from gradsum.worker.compat.modules import plain_name


def get_comm_hooks(ddp: Any) -> list[tuple[Any, Any]]:
    """Return DDP's own list of its communication hooks, each with its state."""
    hooks: list[tuple[Any, Any]] = getattr(ddp, "_comm_hooks", [])
    return hooks


def _is_16_bit_hook(hook: Any) -> bool:
    """Return whether a hook consists only of torch's casts to 16 bits and its all-reduce."""
    # imported when it is used: torch can be built without torch.distributed
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks as hooks

    wrappers = hooks.fp16_compress_wrapper, hooks.bf16_compress_wrapper
    code = getattr(hook, "__code__", None)
    if any(code is wrap(hooks.allreduce_hook).__code__ for wrap in wrappers):
        inner = inspect.getclosurevars(hook).nonlocals.get("hook")
        return inner is hooks.allreduce_hook or _is_16_bit_hook(inner)
    return hook is hooks.fp16_compress_hook or hook is hooks.bf16_compress_hook


def has_16_bit_hook(ddp: Any) -> bool:
    """Return whether the model's communication hook is one of torch's 16-bit hooks."""
    return any(_is_16_bit_hook(hook) for hook, _ in get_comm_hooks(ddp)[-1:])


def has_allreduce_hook(ddp: Any) -> bool:
    """Return whether the model's communication hook is torch's ``allreduce_hook``."""
    # imported when it is used: torch can be built without torch.distributed
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

    return any(hook is allreduce_hook for hook, _ in get_comm_hooks(ddp)[-1:])


def find_hook_group(ddp: Any) -> Any:
    """Return the process group of the model's 16-bit hook, or else the model's own."""
    if not has_16_bit_hook(ddp):
        return ddp.process_group
    _, group = get_comm_hooks(ddp)[-1]
    return torch.distributed.group.WORLD if group is None else group


def get_ignored_names(model: object) -> set[str]:
    """Return the names of the tensors that a model tells DDP to leave alone."""
    return set(getattr(model, "_ddp_params_and_buffers_to_ignore", ()))


def ignore_names(model: Any, names: set[str]) -> None:
    """Make a DDP wrapper that is created later leave these tensors alone."""
    dotted = {f".{name}" for name in names}  # as DDP names the model's direct parameters
    model._ddp_params_and_buffers_to_ignore = get_ignored_names(model) | names | dotted


def is_ignored_by_ddp(parameter: torch.Tensor) -> bool:
    """Return whether a parameter itself is marked as one that DDP leaves alone."""
    return hasattr(parameter, "_ddp_ignored")


@report_missing_names("torch")
def list_replicated(
    ddp: Any,
) -> tuple[list[tuple[str, torch.Tensor]], list[tuple[str, torch.Tensor]]]:
    """Return the named parameters and buffers that DDP keeps equal within its process group."""
    ignored = ddp.parameters_to_ignore
    parameters = [
        (plain_name(name), parameter)
        for name, parameter in ddp.module.named_parameters()
        if name not in ignored and f".{name}" not in ignored
    ]
    buffers = ddp.module.named_buffers() if ddp.broadcast_buffers else ()
    return parameters, [(plain_name(name), b) for name, b in buffers if name not in ignored]


@report_missing_names("torch")
def is_inside_join(ddp: Any) -> bool:
    """Return whether ``ddp.join()`` is enabled."""
    return bool(ddp._join_config.enable)


@report_missing_names("torch")
def read_reducer(ddp: Any) -> tuple[int, str]:
    """Return the bytes of all buckets, or 0 for the Python reducer, and the name of any hook.

    This takes the reducer's lock, which it holds while it starts a bucket.
    """
    if ddp.logger is None or getattr(ddp, "_use_python_reducer", False):
        return 0, ""
    logged = ddp._get_ddp_logging_data()
    return int(logged["total_parameter_size_bytes"]), logged.get("comm_hook", "")


@report_missing_names("torch")
def delays_buckets(ddp: Any) -> bool:
    """Return whether the next pass is a static graph's first, whose buckets follow it."""
    return bool(ddp.static_graph and not ddp._static_graph_delay_allreduce_enqueued)


def divides_by_world_size(ddp: Any) -> bool:
    """Return False under ``join(divide_by_initial_world_size=False)``."""
    return bool(getattr(ddp, "_divide_by_initial_world_size", True))


@report_missing_names("torch", "--divide-last")
def set_reducer_group(ddp: Any, group: Any) -> None:
    """Give the reducer alone another group, in which it sums, and by whose size it divides."""
    ddp.reducer._update_process_group(group)
    if divides_by_world_size(ddp):
        # It keeps the divisor of an earlier join(). With True, it never reads the Work.
        ddp.reducer._set_forward_pass_work_handle(torch.distributed.Work(), True)


class BareModel:
    """One parameter with a reducer. Unlike DDP, it communicates only in its backward pass."""

    def __init__(self, parameter: torch.Tensor, group: Any) -> None:
        self.parameter = parameter
        self.process_group = group
        distributed: Any = torch.distributed
        self.reducer = distributed.Reducer([parameter], [[0]], [parameter.nbytes], group)

    def reduce_gradient(self, gradient: torch.Tensor) -> Any:
        """Run a backward pass in which this rank computes ``gradient``, and return the result."""
        self.parameter.grad = None
        self.reducer.prepare_for_forward()
        output = self.parameter.clone()
        self.reducer.prepare_for_backward([])
        run_backward(output, gradient)
        return self.parameter.grad


@report_missing_names("torch", "DDP with AutoFreeze")
def list_reducer_options(ddp: Any, hooks: list[tuple[Any, Any]]) -> list[str]:
    """Return the options of ``ddp`` that ``rebuild_reducer`` does not support."""
    _ = ddp._comm_hooks  # without it, the new reducer would lose the hooks
    group = torch.distributed.ProcessGroup
    options = {
        "mixed_precision": ddp.mixed_precision is not None,
        "delay_all_reduce_named_params": ddp._delay_all_reduce_params,
        "the Python reducer": ddp._use_python_reducer,
        "a stateful communication hook": any(
            state is not None and not isinstance(state, group) for _, state in hooks
        ),
        "a built-in communication hook": (
            not hooks and ddp.logger and ddp._get_ddp_logging_data().get("comm_hook")
        ),
    }
    return [option for option, is_used in options.items() if is_used]


@report_missing_names("torch")
def rebuild_reducer(ddp: Any, hooks: Iterable[tuple[Any, Any]]) -> None:
    """Replace the reducer as DDP's ``__setstate__`` does, which needs no communication."""
    ddp._remove_autograd_hooks()
    ddp.reducer = ddp.logger = None  # frees the old buckets first
    parameters, sparse = ddp._build_params_for_reducer()
    names = ddp._build_debug_param_to_name_mapping(parameters)
    ddp._ddp_init_helper(parameters, sparse, names, ddp.static_graph)
    ddp._has_rebuilt_buckets = False
    if ddp.static_graph:
        ddp.static_graph = False
        ddp._set_static_graph()
    for hook, state in hooks:
        torch._C._distributed_c10d._register_comm_hook(ddp.reducer, state, hook)  # noqa: TID251

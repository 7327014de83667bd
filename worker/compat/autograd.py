"""The autograd engine. Gradient hooks call most of these, so they are plain aliases."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch.utils.hooks import RemovableHandle

from gradsum.worker.compat.missing import (
    report_missing_names,
    resolve_private,
)

# -1 outside of a pass
get_backward_id = resolve_private(lambda: torch._C._current_graph_task_id)  # noqa: TID251
get_running_node: Callable[[], object] = resolve_private(lambda: torch._C._current_autograd_node)  # noqa: TID251
call_after_backward = resolve_private(
    lambda: torch.autograd.Variable._execution_engine.queue_callback
)
# False inside an autograd.Function
is_forward_ad_enabled = resolve_private(lambda: torch._C._is_fwd_grad_enabled)  # noqa: TID251


def is_in_backward() -> bool:
    """Return whether this thread is running a backward pass."""
    return get_backward_id() != -1


@report_missing_names("torch")
def will_accumulate(parameter: torch.Tensor) -> bool:
    """Return whether the running backward pass adds to ``.grad``; autograd.grad() does not."""
    node = torch.autograd.graph.get_gradient_edge(parameter).node
    try:
        return bool(torch._C._will_engine_execute_node(node))  # noqa: TID251
    except RuntimeError:  # torch raises it for torch.autograd.grad()
        return False


@report_missing_names("torch")
def share_gradient_hooks(source: torch.Tensor, target: torch.Tensor) -> None:
    """Give ``target`` the hooks that ``register_hook`` has added to ``source``."""
    target._backward_hooks = source._backward_hooks


@report_missing_names("torch")
def run_backward(output: torch.Tensor, gradient: torch.Tensor) -> None:
    """Run a backward pass without ``torch.autograd.backward``, which a script may have wrapped."""
    engine = torch.autograd.Variable._execution_engine
    engine.run_backward(
        (output,), (gradient,), False, False, (), allow_unreachable=True, accumulate_grad=True
    )


def protect_hook(handle: RemovableHandle) -> RemovableHandle:
    """Shield a tensor's hooks from the garbage collector while the returned handle lives.

    Torch may show them to the collector only while no C++ object refers to the tensor. If an
    operator changes that during another thread's collection, they look like garbage. Python then
    clears the weak references that they hold, and the one that ``handle.remove()`` needs.
    The parameters of DDP are safe, because its reducer always refers to them.
    """
    vars(handle)["gradsum_hooks"] = handle.hooks_dict_ref()
    return handle


def has_accumulation_hooks(parameter: torch.Tensor) -> bool:
    """Return whether ``register_post_accumulate_grad_hook`` has added a hook."""
    return bool(getattr(parameter, "_post_accumulate_grad_hooks", None))


@report_missing_names("torch")
def is_transformed() -> bool:
    """Return whether a dispatch mode, ``torch.jit.trace`` or ``torch.func`` is active."""
    is_traced = torch._C._len_torch_dispatch_stack() or torch._C._get_tracing_state()  # noqa: TID251
    return bool(is_traced or torch._C._are_functorch_transforms_active())  # noqa: TID251

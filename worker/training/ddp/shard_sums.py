"""The sums of a model under FSDP2: one for each module, awaited at the end of the backward pass.

FSDP calls its all-reduce hook on the thread that launches the backward pass. A hook that waits for
its sum adds the time on the network to that of the computation, so it only starts the sum. Rules:

- FSDP makes gradients of the memory that the hook gets. If they are views of it, the mean can be
  written there later. The first backward pass waits in each hook, and shows where this holds. It
  does not with CPU offloading, or if FSDP converts or divides after the hook.
- The hook also waits if FSDP will read the result at once: to add it to an older gradient, or to
  call a hook of the user.
- The end of the backward pass is the end of FSDP's own work there: autograd calls its callbacks in
  the order in which they were registered, and FSDP registers first.
"""

from __future__ import annotations

import weakref
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from gradsum.errors import UsageError
from gradsum.worker.calls.allreduce import AllReduce
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Sum
from gradsum.worker.tensors.dynamo import untraced
from gradsum.worker.tensors.host_buffers import Staging

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule


class _Call(NamedTuple):
    """One call of a hook. version: of the memory when the hook returned."""

    module: Any
    sum: Sum
    version: int
    waits: bool


class _Pass:
    """The calls in one backward pass, or in one that a checkpoint starts inside another. Only
    autograd keeps it, so it goes if the pass fails."""

    def __init__(self) -> None:
        self.calls: list[_Call] = []


class ShardSums:
    """The all-reduce hooks of one model."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._first: Any = None
        self._passes: weakref.WeakValueDictionary[int, _Pass] = weakref.WeakValueDictionary()
        self._direct: set[Any] = set()  # modules whose gradients are views of the summed memory

    def attach(self, module: FSDPModule, sums: AllReduce) -> None:
        """Sum the gradients that ``module`` itself manages, without those of its submodules."""

        staging = Staging()

        @untraced
        def hook(gradient: torch.Tensor) -> None:
            session = self._client.session
            session.check()
            self._first = self._first or module
            if module is self._first:
                session.mark_step()
            if gradient.numel():
                self._sum(module, sums.begin(gradient, average=True, staging=staging))

        module.set_all_reduce_hook(hook)

    def _sum(self, module: FSDPModule, started: Sum) -> None:
        task = torch._C._current_graph_task_id()
        running = self._passes.get(task)
        if running is None and task != -1:
            running = self._passes[task] = _Pass()
            finish = partial(self._finish, running)
            torch.autograd.Variable._execution_engine.queue_callback(finish)
        waits = running is None or module not in self._direct or not _untouched(module)
        if waits:
            self._await(started)
            started.finish()
        if running is not None:
            running.calls.append(_Call(module, started, started.tensor._version, waits))

    def _await(self, started: Sum) -> None:
        started.handle.wait(self._client.session.settings.stall_timeout)

    @untraced
    def _finish(self, ended: _Pass) -> None:
        """The end of a backward pass: from here on the user reads gradients."""
        late = [call for call in ended.calls if not call.waits]
        for call in late:
            self._await(call.sum)
        for call in late:
            call.sum.finish()
        for module, started, version, waits in ended.calls:
            if started.tensor._version == version and _views(module, started.tensor):
                self._direct.add(module)
            elif not waits:
                raise UsageError(
                    "FSDP has changed how it computes gradients since the last backward pass",
                    hint="call gradsum.torch.attach(model) again after you change FSDP's settings",
                )


def _parameters(module: Any) -> list[Any]:
    """The sharded parameters that a module itself manages. Empty if this version of torch keeps
    them elsewhere: then hooks wait."""
    state = module._get_fsdp_state()
    groups = getattr(state, "_fsdp_param_groups", None) or [
        getattr(state, "_fsdp_param_group", None)  # before torch 2.13
    ]
    managed = [each for group in groups for each in getattr(group, "fsdp_params", ())]
    return [each.sharded_param for each in managed if hasattr(each, "sharded_param")]


def _untouched(module: Any) -> bool:
    """Whether FSDP will only store the next gradients of a module."""
    return all(
        parameter.grad is None and not getattr(parameter, "_post_accumulate_grad_hooks", None)
        for parameter in _parameters(module)
    )


def _views(module: Any, memory: torch.Tensor) -> bool:
    """Whether the gradients of a module are views of this memory."""
    gradients = [p.grad for p in _parameters(module) if p.grad is not None]
    place = memory.untyped_storage().data_ptr()
    return bool(gradients) and all(
        getattr(each, "_local_tensor", each).untyped_storage().data_ptr() == place
        for each in gradients
    )

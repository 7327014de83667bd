"""Defers the waits for FSDP2's sums between machines to the end of the backward pass."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from gradsum.errors import UsageError
from gradsum.worker.compat.autograd import (
    call_after_backward,
    get_backward_id,
    has_accumulation_hooks,
)
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.fsdp import call_when_final, get_local_shard, list_shards
from gradsum.worker.compat.tensors import get_version


@dataclass(eq=False)
class _Call:
    """One sum of a module's shards. ``version`` is the buffer's counter when FSDP got it back."""

    module: Any
    buffer: torch.Tensor
    finish: Callable[[], object]
    is_deferred: bool
    version: int = 0


class _BackwardPass:
    """The calls of one backward pass, which activation checkpointing may nest in another.

    Only autograd references it, so it is freed if the pass fails.
    """

    def __init__(self) -> None:
        self.calls: list[_Call] = []


class DeferredShards:
    """Waits for each sum of gradient shards only when something is about to read it.

    FSDP starts a sum on the thread that launches the backward pass, so blocking there would prevent
    communication from overlapping with computation.

    - If FSDP's gradients are views of the summed buffer, the result can be written later. The first
      backward pass blocks for every sum and detects where this is true. It is not with CPU
      offloading, or if FSDP casts or divides afterward.
    - A call also blocks if FSDP reads the result immediately, to accumulate it or to call a hook.
    - The final wait is part of FSDP's own end-of-backward work, so later callbacks see the sums.
      If FSDP skips that, a callback of the pass waits.

    Args:
        remedy: What the user can do if FSDP has read a result that was deferred.
        end_pass: Called before the final wait.
    """

    def __init__(self, remedy: str, end_pass: Callable[[], None] = lambda: None) -> None:
        self._remedy = remedy
        self._end_pass = end_pass
        self._passes: weakref.WeakValueDictionary[int, _BackwardPass] = (
            weakref.WeakValueDictionary()
        )
        self._direct: weakref.WeakSet[Any] = weakref.WeakSet()  # gradients are views of the buffer

    def add_sum(
        self, module: Any, buffer: torch.Tensor, finish: Callable[[], object], is_read: bool = False
    ) -> None:
        """Call ``finish``, which waits for the sum of ``buffer``, now or after the backward pass.

        ``module`` is an FSDP module or parameter group. ``is_read`` tells that FSDP is known to
        read the result at once.
        """
        task = get_backward_id()
        running = self._passes.get(task)
        if running is None and task != -1:
            running = self._passes[task] = _BackwardPass()
            call_after_backward(partial(self._finish, running))
        is_direct = module in self._direct and not is_read and _only_stores_gradients(module)
        call = _Call(module, buffer, finish, running is not None and is_direct)
        if not call.is_deferred:
            self._finish_deferred(module)
            finish()
        else:
            call_when_final(module, self._finish_deferred)
        if running is not None:
            call.version = get_version(buffer)
            running.calls.append(call)

    @untraced
    def _finish_deferred(self, module: Any = None) -> None:
        """Wait for the deferred sums of a module whose gradients FSDP adds to, or else for all."""
        for running in list(self._passes.values()):
            for call in running.calls:
                if call.is_deferred and (module is None or call.module is module):
                    self._finish_call(call)

    def _finish_call(self, call: _Call) -> None:
        call.is_deferred = False
        call.finish()
        if not _is_untouched(call):
            raise UsageError(
                "FSDP has changed how it computes gradients since the last backward pass",
                hint=self._remedy,
            )

    @untraced
    def _finish(self, ended: _BackwardPass) -> None:
        """Wait for the outstanding sums of a backward pass, and write their results."""
        self._end_pass()
        for call in ended.calls:
            if call.is_deferred:
                self._finish_call(call)
            elif call.module not in self._direct and _is_untouched(call):
                self._direct.add(call.module)


def _is_untouched(call: _Call) -> bool:
    return get_version(call.buffer) == call.version and _are_views_of(call.module, call.buffer)


def _only_stores_gradients(module: Any) -> bool:
    """Return whether FSDP will store the next gradients without accumulating or running hooks."""
    return all(p.grad is None and not has_accumulation_hooks(p) for _, p in list_shards(module))


def _are_views_of(module: Any, memory: torch.Tensor) -> bool:
    """Return whether all gradients of a module are views of ``memory``."""
    gradients = [p.grad for _, p in list_shards(module) if p.grad is not None]
    address = memory.untyped_storage().data_ptr()
    return bool(gradients) and all(
        get_local_shard(grad).untyped_storage().data_ptr() == address for grad in gradients
    )

"""Defers the waits for FSDP2's sums between machines to the end of the backward pass."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from gradsum.errors import UsageError
from gradsum.worker.compat.autograd import (
    call_after_backward,
    get_backward_id,
    get_running_node,
    has_accumulation_hooks,
)
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.fsdp import call_when_final, get_local_shard, list_shards
from gradsum.worker.compat.tensors import get_version
from gradsum.worker.data_parallel.ddp.guarded_gradients import guard_gradient, remove_guard
from gradsum.worker.protocol.rounds import Ready
from gradsum.worker.tensors.lanes import lanes_of


class _Call:
    """One sum of a module's shards, which FSDP is about to store as their gradients."""

    def __init__(
        self, module: Any, buffer: torch.Tensor, finish: Callable[[], object], remedy: str
    ) -> None:
        self.module = module
        self.is_deferred = False
        self._buffer = buffer
        self._finish: Callable[[], object] | None = finish
        self._remedy = remedy
        self._version = get_version(buffer)  # when FSDP got it back
        self._is_misread = False
        self._written: Ready | None = None
        self._error: Exception | None = None
        self._lock = threading.RLock()  # autograd has a thread for the CPU and for each device

    def block(self) -> None:
        """Wait for the sum before FSDP gets the buffer back."""
        self._write_result()
        self._version = get_version(self._buffer)

    @untraced
    def guard(self, parameter: torch.Tensor) -> None:
        """Make a gradient that FSDP has just stored wait for the sum."""
        if parameter.grad is None or getattr(get_running_node(), "variable", None) is parameter:
            return  # autograd has stored it, for a term of the loss that uses the shard itself
        self._is_misread |= not self._is_unchanged_view(parameter.grad)
        guard_gradient(parameter.grad, self.wait)

    def wait(self) -> None:
        """Wait for a deferred sum, and make the current stream wait for its result."""
        lanes = lanes_of(self._buffer.device)
        with self._lock:
            if self._error is not None:  # a hook may have caught it
                raise self._error
            if self._finish is not None:
                self._write_result()
                self._written = None if lanes is None else lanes.record_event()
            elif lanes is not None and self._written is not None:
                lanes.wait_event(self._written, self._buffer)
        if self._is_misread:
            raise UsageError(
                "FSDP has changed how it computes gradients since the last backward pass",
                hint=self._remedy,
            )

    def _write_result(self) -> None:
        finish, self._finish = self._finish, None
        try:
            if finish is not None:
                finish()
        except Exception as error:
            self._error = error
            raise

    def is_direct(self) -> bool:
        """Return whether the module's gradients are the buffer, as FSDP got it back."""
        gradients = _list_gradients(self.module)
        return bool(gradients) and all(map(self._is_unchanged_view, gradients))

    def _is_unchanged_view(self, gradient: torch.Tensor) -> bool:
        memory, own = get_local_shard(gradient).untyped_storage(), self._buffer.untyped_storage()
        return memory.data_ptr() == own.data_ptr() and get_version(self._buffer) == self._version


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
    - Any other use of such a gradient, as in a script's hook, waits for its sum first.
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
        self._hooks: list[RemovableHandle] = []  # of the last sum

    def add_sum(
        self, module: Any, buffer: torch.Tensor, finish: Callable[[], object], is_read: bool = False
    ) -> None:
        """Call ``finish``, which waits for the sum of ``buffer``, now or after the backward pass.

        ``module`` is an FSDP module or parameter group. ``is_read`` tells that FSDP is known to
        read the result at once.
        """
        self._remove_hooks()
        task = get_backward_id()
        running = self._passes.get(task)
        if running is None and task != -1:
            running = self._passes[task] = _BackwardPass()
            call_after_backward(partial(self._finish, running))
        is_direct = module in self._direct and not is_read and _only_stores_gradients(module)
        call = _Call(module, buffer, finish, self._remedy)
        call.is_deferred = running is not None and is_direct
        if call.is_deferred:
            trained = (p for _, p in list_shards(module) if p.requires_grad)
            self._hooks = [p.register_post_accumulate_grad_hook(call.guard) for p in trained]
            call_when_final(module, self._finish_deferred)
        else:
            self._finish_deferred(module)
            call.block()
        if running is not None:
            running.calls.append(call)

    def _remove_hooks(self) -> None:
        """Remove hooks that have run. They cannot do that themselves while FSDP iterates."""
        while self._hooks:
            self._hooks.pop().remove()

    @untraced
    def _finish_deferred(self, module: Any = None) -> None:
        """Wait for the deferred sums of a module whose gradients FSDP adds to, or else for all."""
        for running in list(self._passes.values()):
            for call in running.calls:
                if call.is_deferred and (module is None or call.module is module):
                    call.wait()

    @untraced
    def _finish(self, ended: _BackwardPass) -> None:
        """Wait for the outstanding sums of a backward pass, and write their results."""
        self._remove_hooks()
        self._end_pass()
        for call in ended.calls:
            if call.is_deferred:
                call.wait()
                for gradient in _list_gradients(call.module):
                    remove_guard(gradient)
            elif call.module not in self._direct and call.is_direct():
                self._direct.add(call.module)


def _only_stores_gradients(module: Any) -> bool:
    """Return whether FSDP will store the next gradients without accumulating or running hooks."""
    return all(p.grad is None and not has_accumulation_hooks(p) for _, p in list_shards(module))


def _list_gradients(module: Any) -> list[torch.Tensor]:
    return [p.grad for _, p in list_shards(module) if p.grad is not None]

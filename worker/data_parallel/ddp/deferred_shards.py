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
    is_in_backward,
    protect_hook,
)
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.fsdp import call_when_final, get_local_shard, list_shards
from gradsum.worker.compat.stack import NO_CONVERSION, Conversion
from gradsum.worker.compat.tensors import get_version
from gradsum.worker.data_parallel.ddp.cast_shards import LateCast, is_unchanged_cast
from gradsum.worker.data_parallel.ddp.guarded_gradients import guard_gradient, remove_guard
from gradsum.worker.protocol.rounds import Ready
from gradsum.worker.tensors.lanes import lanes_of


class _Call:
    """One sum of a module's shards, which FSDP is about to store as their gradients."""

    def __init__(
        self,
        module: Any,
        buffer: torch.Tensor,
        finish: Callable[[], object],
        conversion: Conversion,
        remedy: str,
        explain: Callable[[str], None],
    ) -> None:
        self.module = module
        self.conversion = conversion
        self.is_deferred = False
        self.is_trial = False  # it blocks only to show how FSDP stores the gradients
        self._cast: LateCast | None = None
        self._explain = explain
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

    def defer(self) -> None:
        """Let FSDP get the buffer back before the sum has arrived."""
        self.is_deferred = True
        if self.conversion.dtype is not None:
            self._cast = LateCast(self._buffer, self.conversion)

    @untraced
    def guard(self, parameter: torch.Tensor) -> None:
        """Make a gradient that FSDP has just stored wait for the sum."""
        if parameter.grad is None or getattr(get_running_node(), "variable", None) is parameter:
            return  # autograd has stored it, for a term of the loss that uses the shard itself
        self._is_misread |= not self._is_unchanged_view(parameter.grad)
        if self._cast is not None and not self._is_misread:
            self._cast.adopt_shard(get_local_shard(parameter.grad))
        guard_gradient(parameter.grad, self._wait_for_use)

    def _wait_for_use(self) -> None:
        if self._finish is not None and is_in_backward():
            self._explain("the script uses a gradient of FSDP2 during the pass")
        self.wait()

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
                target = None if self._cast is None else self._cast.target
                lanes.wait_event(self._written, self._buffer if target is None else target)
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
            if self._cast is not None:
                self._is_misread |= self._cast.target is None
                self._cast.write_gradients()
        except Exception as error:
            self._error = error
            raise

    def is_direct(self) -> bool:
        """Return whether the module's gradients are the buffer as FSDP got it, or its cast."""
        gradients = _list_gradients(self.module)
        return bool(gradients) and all(map(self._is_unchanged_view, gradients))

    def _is_unchanged_view(self, gradient: torch.Tensor) -> bool:
        if (dtype := self.conversion.dtype) is not None:
            divisions = int(self.conversion.divisor != 1)
            is_expected = get_version(self._buffer) == self._version + divisions
            return is_expected and is_unchanged_cast(get_local_shard(gradient), self._buffer, dtype)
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

    - If FSDP's gradients are views of the summed buffer or of its cast (cast_shards.py), the result
      can be written later. The first backward pass blocks for every sum and detects where this is
      true. It is not with CPU offloading, or if FSDP divides without a cast.
    - A call also blocks if FSDP reads the result immediately, to accumulate it or to call a hook.
    - Any other use of such a gradient, as in a script's hook, waits for its sum first.
    - The final wait is part of FSDP's own end-of-backward work, so later callbacks see the sums.
      If FSDP skips that, a callback of the pass waits.

    Args:
        remedy: What the user can do if FSDP has read a result that was deferred.
        end_pass: Called before the final wait.
        explain: Called with the reason whenever a sum blocks, except in that first pass.
    """

    def __init__(
        self,
        remedy: str,
        end_pass: Callable[[], None] = lambda: None,
        explain: Callable[[str], None] = lambda reason: None,
    ) -> None:
        self._explain = explain
        self._remedy = remedy
        self._end_pass = end_pass
        self._passes: weakref.WeakValueDictionary[int, _BackwardPass] = (
            weakref.WeakValueDictionary()
        )
        # the modules whose gradients are views of the buffer after this conversion
        self._direct: weakref.WeakKeyDictionary[Any, Conversion] = weakref.WeakKeyDictionary()
        self._hooks: list[RemovableHandle] = []  # of the last sum

    def add_sum(
        self,
        module: Any,
        buffer: torch.Tensor,
        finish: Callable[[], object],
        conversion: Conversion | None = NO_CONVERSION,
    ) -> None:
        """Call ``finish``, which waits for the sum of ``buffer``, now or after the backward pass.

        ``module`` is an FSDP module or parameter group. The sum must run on ``buffer.data``.
        ``conversion`` is None if it is unknown what FSDP does next.
        """
        self._remove_hooks()
        task = get_backward_id()
        running = self._passes.get(task)
        if running is None and task != -1:
            running = self._passes[task] = _BackwardPass()
            call_after_backward(partial(self._finish, running))
        call = _Call(
            module, buffer, finish, conversion or NO_CONVERSION, self._remedy, self._explain
        )
        if obstacle := _find_obstacle(module, buffer, conversion):
            self._explain(obstacle)
        call.is_trial = not obstacle and self._direct.get(module) != conversion
        trained = [p for _, p in list_shards(module) if p.requires_grad]
        if running is not None and trained and not obstacle and not call.is_trial:
            call.defer()
            hooks = (p.register_post_accumulate_grad_hook(call.guard) for p in trained)
            self._hooks = list(map(protect_hook, hooks))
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
        if get_running_node() is not None:
            self._explain("a checkpoint nests another pass in it; set use_reentrant=False")
        repeated = {call.module for call in ended.calls if not call.is_trial}
        for call in ended.calls:
            if call.is_deferred:
                call.wait()
                for gradient in _list_gradients(call.module):
                    remove_guard(gradient)
            elif self._direct.get(call.module) != call.conversion and call.is_direct():
                self._direct[call.module] = call.conversion
            elif call.module not in repeated:
                self._explain("FSDP2's gradients are changed or replaced during the pass")


def _find_obstacle(module: Any, buffer: torch.Tensor, conversion: Conversion | None) -> str:
    """Return why FSDP needs a sum at once, or "" if it will only cast and store it."""
    shards = [shard for _, shard in list_shards(module)]
    if conversion is None:
        return f"gradsum does not know how FSDP2 of torch {torch.__version__} uses them"
    if conversion.has_hook:
        return "FSDP2 passes them to the hook of set_all_reduce_hook()"
    if conversion.divisor != 1 and conversion.dtype is None:
        return "FSDP2 divides them in place, for float16 weights or a forced sum reduction"
    if any(get_local_shard(shard).device != buffer.device for shard in shards):
        return "FSDP2 offloads the gradients to the CPU"
    if any(map(has_accumulation_hooks, shards)):
        return "a parameter of FSDP2 has a hook from register_post_accumulate_grad_hook()"
    if any(shard.grad is not None for shard in shards):
        return (
            "FSDP2 adds them to existing gradients; use zero_grad(set_to_none=True), and "
            "accumulate with set_requires_gradient_sync(False), or for HSDP with "
            "set_requires_all_reduce(False)"
        )
    return ""


def _list_gradients(module: Any) -> list[torch.Tensor]:
    return [p.grad for _, p in list_shards(module) if p.grad is not None]

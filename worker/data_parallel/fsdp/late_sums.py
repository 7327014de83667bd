"""Adds a sum to FSDP2's gradients after FSDP has stored them.

FSDP divides the buffer of a collective, casts it, and stores each part as a gradient or adds it to
one. It gets negative zeros for that, which change no bit of any number. The same operations are
repeated with the sum. If FSDP only stores views, an all-reduce simply continues in their memory.
"""

from __future__ import annotations

import math
import threading
import weakref
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from gradsum.errors import UsageError
from gradsum.worker.compat.fsdp import Part, get_local_shard
from gradsum.worker.compat.tensors import get_version
from gradsum.worker.protocol.transfers import Ready
from gradsum.worker.tensors.lanes import lanes_of

Redirect = Callable[[Callable[[int, Tensor], None]], int]
"""Has the rest of a sum passed to a function, in pieces with their offsets. Returns the first."""


class _Target(NamedTuple):
    """The flat memory of a gradient. If it ``is_new``, it holds nothing but this sum."""

    part: Part
    memory: Tensor
    is_new: bool


class LateSum:
    """The sum of one buffer, from the moment at which FSDP gets that back.

    Args:
        remedy: What the user can do if FSDP does something else than ``parts`` and ``divisor`` say.

    Attributes:
        parts: The elements of the buffer that belong to each parameter.
        divisor: By which FSDP divides the buffer before it casts the parts.
        is_expected: Whether FSDP has stored the gradients so far in the expected layout.
        is_confirmed: Whether it has stored all of them in that layout.
        only_stores_views: Whether FSDP will not read the buffer.
        held_bytes: The device memory that the sum takes beside the gradients.
    """

    def __init__(self, buffer: Tensor, parts: list[Part], divisor: float, remedy: str) -> None:
        self.is_confirmed = False
        self.held_bytes = 0
        self._buffer: Tensor | None = buffer  # until FSDP is done with it
        self._version = get_version(buffer) + (divisor != 1)
        self.parts = parts
        self.divisor = divisor
        self._remedy = remedy
        self._callbacks: list[Callable[[], object]] = []
        self._unstored = {id(it.parameter): (it, it.parameter.grad is None) for it in parts}
        self._is_cast = any(part.dtype != buffer.dtype for part in parts)
        self.only_stores_views = only_stores_views(buffer, parts, divisor)
        self.is_expected = True
        self._targets: list[_Target] = []
        self._sum: Tensor | None = None  # of an all-reduce, if FSDP has got zeros
        self._finish: Callable[[], object] | None = None
        self._lanes = lanes_of(buffer.device)
        self._written: Ready | None = None  # follows all writes to the gradients so far
        self._error: BaseException | None = None
        self._lock = threading.RLock()  # autograd has a thread for the CPU and for each device

    @property
    def is_pending(self) -> bool:
        return self._finish is not None

    def defer(
        self, buffer: Tensor, finish: Callable[[], object], redirect: Redirect | None
    ) -> None:
        """Prepare the buffer for FSDP, and leave ``finish`` to ``wait``."""
        self._finish = finish
        zero = math.copysign(0.0, -self.divisor)
        if redirect is not None:
            receive = partial(_call_if_alive, weakref.WeakMethod(self._add_values))
            buffer.data[redirect(receive) :].fill_(zero)
        elif not self.only_stores_views:
            self._sum, self.held_bytes = buffer.data, buffer.nbytes
            buffer.data = torch.full_like(buffer, zero)

    def call_when_written(self, callback: Callable[[], object]) -> None:
        """Have the first successful ``wait`` call ``callback``, before the script uses a gradient.

        By then, the current stream waits for the gradients. Read them with ``peek_shard``.
        """
        self._callbacks.append(callback)

    def adopt_gradient(self, parameter: Tensor) -> Tensor | None:
        """Record and return a gradient if FSDP has just stored this sum's part, on this stream."""
        buffer, gradient = self._buffer, parameter.grad
        if buffer is None or gradient is None or id(parameter) not in self._unstored:
            return None
        part, is_new = self._unstored.pop(id(parameter))
        shard = get_local_shard(gradient)
        self.is_expected &= self._is_unchanged_part(buffer, shard, part, is_new)
        if self.is_expected and self.is_pending:
            self._targets.append(_Target(part, shard.data.view(-1), is_new))
        if not self._unstored:
            self._buffer, self.is_confirmed = None, self.is_expected
            self._record_write()
            is_viewed = any(_shares_memory(target.memory, buffer) for target in self._targets)
            if self._sum is not None and not is_viewed:
                buffer.data = self._sum  # frees the zeros, since FSDP keeps this tensor
        return gradient

    def wait(self, *, on_host: bool = False) -> None:
        """Wait for the sum, and make the current stream, or the host, wait for the gradients."""
        with self._lock:
            if self._error is not None:  # a hook may have caught it
                raise self._error
            try:
                if self._finish is not None:
                    self._finish()
                    self._complete_gradients()
            except BaseException as error:
                self._error = error
                raise
            if self._lanes is not None and self._written is not None:
                self._lanes.wait_event(self._written)
            self._run_callbacks()
        if on_host and self._written is not None:
            self._written.wait()

    def _run_callbacks(self) -> None:
        if not self._callbacks:
            return
        while self._callbacks:
            self._callbacks.pop(0)()
        if self._lanes is not None:  # the script may overwrite what they read, on another stream
            self._written = self._lanes.record_event()

    def _is_unchanged_part(self, buffer: Tensor, shard: Tensor, part: Part, is_new: bool) -> bool:
        if get_version(buffer) != self._version or shard.device != buffer.device:
            return False
        if shard.numel() != part.stop - part.start or not shard.is_contiguous():
            return False
        if not is_new:
            return True
        if _shares_memory(shard, buffer):
            offset = shard.storage_offset() - buffer.storage_offset()
            return bool(shard.dtype == part.dtype and offset == part.start)
        return self._is_cast and shard.dtype == part.dtype and not get_version(shard)

    def _complete_gradients(self) -> None:
        if not self.is_confirmed:
            raise UsageError(
                "FSDP has changed how it computes gradients since the last backward pass",
                hint=self._remedy,
            )
        if self._sum is not None:
            self._add_values(0, self._sum)
        else:
            self._follow_writes()
            self._record_write()
        self._finish, self._sum, self._targets, self.held_bytes = None, None, [], 0

    def _add_values(self, start: int, values: Tensor) -> None:
        """Do on the current stream what FSDP would have done to the sums from ``start`` on."""
        if not self.is_confirmed:  # wait() raises
            return
        self._follow_writes(values)
        with torch.inference_mode():
            if self.divisor != 1:
                values.div_(self.divisor)
            for part, memory, is_new in self._targets:
                first, last = max(start, part.start), min(start + len(values), part.stop)
                if first >= last:
                    continue
                source = values[first - start : last - start]
                target = memory[first - part.start : last - part.start]
                store_values(target, source, part.dtype, is_new=is_new)
        self._record_write()

    def _follow_writes(self, *used: Tensor) -> None:
        if self._lanes is not None and self._written is not None:
            self._lanes.wait_event(self._written, *used, *(it.memory for it in self._targets))

    def _record_write(self) -> None:
        if self._lanes is not None and self.is_pending:
            self._written = self._lanes.record_event()


def store_values(target: Tensor, values: Tensor, dtype: torch.dtype, *, is_new: bool) -> None:
    """Cast sums that have been divided, and copy or add them to a gradient's elements."""
    if is_new:
        target.copy_(values)
    else:
        target.add_(values.to(dtype))


def only_stores_views(buffer: Tensor, parts: list[Part], divisor: float) -> bool:
    """Return whether FSDP will store views of the buffer as new gradients, without reading it."""
    return divisor == 1 and all(
        part.parameter.grad is None and part.dtype == buffer.dtype for part in parts
    )


def _call_if_alive(method: weakref.WeakMethod[Callable[..., None]], *args: object) -> None:
    """Pass sums on, unless their pass has failed and the script has dropped its gradients."""
    if (call := method()) is not None:
        call(*args)


def _shares_memory(one: Tensor, other: Tensor) -> bool:
    return one.untyped_storage().data_ptr() == other.untyped_storage().data_ptr()

"""One parameter of a wrapped optimizer, and its part in a round.

Whether a gradient is new is decided by the gradient itself, its identity and version counter. So
gradients set by hand are pushed, and stale ones are not (V5).
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, Protocol

import torch

from gradsum.errors import NonFinite, UsageError
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.interfaces import Handle, Result
from gradsum.worker.tensors.coder import coder_of
from gradsum.worker.tensors.host_buffers import Staging
from gradsum.worker.tensors.profiler import profiled
from gradsum.worker.tensors.sinks import TensorSink
from gradsum.worker.tensors.wire_bytes import VersionGuard, is_expanded, is_zero_copy
from gradsum.worker.training.compression_state import Segment


def will_accumulate(parameter: torch.Tensor) -> bool:
    """Return whether the running backward pass adds to ``.grad``; autograd.grad() does not."""
    with torch.enable_grad():  # before 2.5 torch finds no edge without
        node = torch.autograd.graph.get_gradient_edge(parameter).node
    try:
        return bool(torch._C._will_engine_execute_node(node))
    except RuntimeError:  # torch raises it for torch.autograd.grad()
        return False


class Tracked:
    """A parameter, its key, its hooks, and the gradient it had when the last window closed."""

    def __init__(self, parameter: torch.Tensor, spec: TensorSpec, key: int) -> None:
        self.parameter = parameter
        self.spec = spec
        self.key = key
        self.step_pending = False
        """Whether ``cross_barrier`` has delayed its step of the last window."""
        self.staging = Staging()
        self.coder = coder_of(spec)
        self.hooks: list[Any] = []
        self._shared: torch.Tensor | None = None
        self._seen: weakref.ref[torch.Tensor] | None = None
        self._version = -1

    @property
    def segment(self) -> Segment:
        """The parameter under its name in checkpoints, which lacks the optimizer's."""
        return Segment(self.spec.name.partition("/")[2], self.parameter)

    def hook(self, before: Callable[[Any], None], after: Callable[[Any], None]) -> None:
        """From now on call ``guard`` before a gradient is accumulated, and ``fired`` after."""
        parameter: Any = self.parameter  # torch leaves these two methods untyped
        self.hooks = [
            parameter.register_hook(before),
            parameter.register_post_accumulate_grad_hook(after),
        ]

    def unhook(self) -> None:
        for hook in self.hooks:
            hook.remove()
        self.hooks = []

    def mark_consumed(self) -> None:
        """Mark the gradient as used: it counts as set by hand only if it changes later."""
        grad = self.parameter.grad
        self._seen = None if grad is None else weakref.ref(grad)
        self._version = -1 if grad is None else grad._version

    def mark_modified(self) -> None:
        """Mark the gradient as new: it counts as set by hand."""
        self._seen = None

    def modified(self) -> bool:
        """Whether the gradient was set or changed after ``remember``."""
        grad = self.parameter.grad
        if grad is None:
            return False
        return self._seen is None or self._seen() is not grad or self._version != grad._version

    def has_grad(self) -> bool:
        """False also if it was accumulated and then cleared without ``optimizer.zero_grad()``."""
        return self.parameter.grad is not None

    def dense_grad(self) -> torch.Tensor:
        """The gradient to push. A sparse one is replaced by its dense form."""
        grad = self.parameter.grad
        if grad is None:
            raise UsageError(
                f"the gradient of {self.spec.name!r} was cleared (set to None) before it was "
                "pushed",
                tensor=self.spec.name,
            )
        if grad.layout != torch.strided:
            grad = grad.to_dense()
            self.parameter.grad = grad
        elif not grad.is_contiguous() and is_expanded(grad):  # set by hand, and not writable
            grad = grad.contiguous()
            self.parameter.grad = grad
        return grad

    def shared_grad(self, allocate: Callable[[int], memoryview]) -> torch.Tensor:
        """The gradient, moved to memory that servers on this host can read.

        It remains there as long as the user does not replace it between steps.
        """
        grad = self.dense_grad()
        if grad is self._shared or not is_zero_copy(grad.data) or self.spec.wire != self.spec.dtype:
            return grad
        if self._shared is None:
            memory = allocate(self.spec.nbytes)
            self._shared = torch.frombuffer(memory, dtype=grad.dtype).view(grad.shape)
        with torch.no_grad():
            self._shared.copy_(grad)
        self.parameter.grad = self._shared
        return self._shared

    def require_finite(self, rank: int) -> None:
        """Raise NonFinite if the gradient holds an infinity or a NaN."""
        grad = self.dense_grad()
        bad = int((~torch.isfinite(grad)).sum())
        if bad:
            raise NonFinite(
                f"gradient of {self.spec.name!r} on rank {rank} has {bad} values of "
                f"{grad.numel()} that are not finite",
                tensor=self.spec.name,
                peer=f"rank {rank}",
                hint="look at this rank's batch and loss, or lower the learning rate",
            )

    def empty_grad(self) -> torch.Tensor:
        """Zeros in the parameter's layout, for a gradient that only other ranks have."""
        return torch.zeros_like(self.parameter, memory_format=torch.preserve_format)

    def take(self, mean: torch.Tensor) -> None:
        """Make ``mean`` the gradient. An existing dense gradient is overwritten in place."""
        grad = self.parameter.grad
        if grad is mean:
            return
        if grad is None or grad.layout != torch.strided:
            self.parameter.grad = mean
        else:
            with torch.no_grad():
                grad.copy_(mean)


class GradientRound(Protocol):
    """One gradient's part in a window. grad: what this rank has pushed; None if it was absent."""

    tracked: Tracked
    grad: torch.Tensor | None
    urgency: int

    @property
    def done(self) -> bool:
        """Whether ``wait`` would return, or raise, at once."""

    def wait(self) -> bool:
        """Wait for the sum; False if no rank has pushed a gradient. Raises the error that ended the
        round."""

    def finish(self) -> None:
        """After ``wait``: make the mean the gradient. UsageError if the pushed one has changed
        (V4)."""

    def mean(self) -> torch.Tensor:
        """After ``wait``: the mean, independent of what ``.grad`` is by now. UsageError if the
        pushed gradient has changed (V4)."""

    def discard(self) -> None:
        """Wait until the caller may overwrite the pushed gradient."""


class Round:
    """The GradientRound of a gradient with a handle of its own."""

    __slots__ = ("_handle", "_sink", "_watch", "grad", "tracked", "urgency")

    def __init__(
        self,
        tracked: Tracked,
        handle: Handle,
        sink: Result | None,
        grad: torch.Tensor | None,
        urgency: int,
    ) -> None:
        self.tracked = tracked
        self.grad = grad  # None: this rank was absent
        self.urgency = urgency
        self._handle = handle
        self._sink = sink
        self._watch = None if grad is None else VersionGuard(grad)

    @property
    def done(self) -> bool:
        return self._handle.done()

    @profiled("gradsum::wait")
    def wait(self) -> bool:
        return self._handle.wait().present

    def finish(self) -> None:
        if self._watch is not None:
            self._watch.require_same(self.tracked.parameter.grad, self.tracked.spec.name)
        if self._sink is not None:
            self.tracked.take(self._sink.finish())

    def mean(self) -> torch.Tensor:
        if self._watch is not None:
            self._watch.require_same(self.grad, self.tracked.spec.name)
        if self._sink is None:
            raise UsageError(
                f"the sum of {self.tracked.spec.name!r} was discarded",
                tensor=self.tracked.spec.name,
            )
        return self._sink.finish()

    def discard(self) -> None:
        if self.grad is not None and self.wait() and isinstance(self._sink, TensorSink):
            self._sink.finish()  # else a copy to the device could land after zero_grad()

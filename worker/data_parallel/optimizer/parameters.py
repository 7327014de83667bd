"""Per-parameter state of a wrapped optimizer, and the reduction of a single gradient.

A gradient counts as new if its identity or version counter has changed. Manually assigned gradients
are therefore pushed, and stale ones are not (V5).
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, Final, Protocol

import torch

from gradsum.errors import NonFinite, UsageError
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.compat.autograd import protect_hook
from gradsum.worker.compat.profiler import profiled
from gradsum.worker.compat.tensors import get_version
from gradsum.worker.data_parallel.compression_state import Segment
from gradsum.worker.data_parallel.optimizer.gradient_scale import GradientScale
from gradsum.worker.data_parallel.optimizer.own_gradient import OwnGradient, count_holders
from gradsum.worker.interfaces import Handle, Result
from gradsum.worker.tensors.coder import coder_of
from gradsum.worker.tensors.holders import Holders
from gradsum.worker.tensors.host_buffers import Staging
from gradsum.worker.tensors.sinks import TensorSink
from gradsum.worker.tensors.wire_bytes import is_expanded, is_zero_copy

UNREGISTERED: Final = -1
"""The key of a parameter that no other rank holds. Its gradient is never sent."""


class Tracked:
    """A registered parameter with its tensor key, autograd hooks and last consumed gradient."""

    def __init__(self, parameter: torch.Tensor, spec: TensorSpec, key: int) -> None:
        self.parameter = parameter
        self.spec = spec
        self.key = key
        self.holders: Holders | None = None
        self.scale: GradientScale | None = None
        self.step_pending = False
        """Whether ``cross_barrier`` has delayed an update of this parameter."""
        self.is_fresh = False
        """Whether the last backward pass has allocated the gradient, and not added to one."""
        self.sparse = False
        """Whether a sparse gradient stays sparse."""
        self.on_densify: Callable[[str, torch.Tensor], None] | None = None
        """Called with the name and the gradient before a sparse gradient is made dense."""
        self.staging = Staging()
        self.coder = coder_of(spec)
        self.hooks: list[Any] = []
        self._shared: torch.Tensor | None = None
        self._spare: torch.Tensor | None = None  # receives the next mean on a CPU
        self._seen: weakref.ref[torch.Tensor] | None = None
        self._version = -1

    @property
    def segment(self) -> Segment:
        """The parameter with its name in checkpoints, which omits the optimizer prefix."""
        return Segment(self.spec.name.partition("/")[2], self.parameter)

    def hook(self, before: Callable[[Any], None], after: Callable[[Any], None]) -> None:
        """Register hooks that run before and after autograd accumulates the gradient."""
        parameter: Any = self.parameter  # torch leaves these two methods untyped
        self.hooks = [
            protect_hook(parameter.register_hook(before)),
            protect_hook(parameter.register_post_accumulate_grad_hook(after)),
        ]
        if self.scale is not None:
            self.scale.register_hook()

    def unhook(self) -> None:
        for hook in self.hooks:
            hook.remove()
        self.hooks = []

    def mark_consumed(self) -> None:
        """Mark the current gradient as consumed, so that it is only sent again if modified."""
        grad = self.parameter.grad
        self._seen = None if grad is None else weakref.ref(grad)
        self._version = -1 if grad is None else get_version(grad)
        self.is_fresh = False
        if self.scale is not None:
            self.scale.mark_scaled()

    def mark_modified(self) -> None:
        """Mark the current gradient as modified, so that it is sent even if no hook fires."""
        self._seen = None

    def is_modified(self) -> bool:
        """Return whether the gradient was assigned or changed since ``mark_consumed``."""
        grad = self.parameter.grad
        if grad is None:
            return False
        return self._seen is None or self._seen() is not grad or self._version != get_version(grad)

    def has_grad(self) -> bool:
        """Return whether ``.grad`` is set. The user may have cleared it after its hook fired."""
        return self.parameter.grad is not None

    def dense_grad(self) -> torch.Tensor:
        """Return ``.grad``, first replacing a sparse or expanded gradient by a dense one."""
        grad = self.parameter.grad
        if grad is None:
            raise UsageError(
                f"the gradient of {self.spec.name!r} was cleared (set to None) before it was "
                "pushed",
                tensor=self.spec.name,
            )
        if grad.layout != torch.strided:
            if self.on_densify is not None:
                self.on_densify(self.segment.name, grad)
            grad = grad.to_dense()
            self.parameter.grad = grad
        elif not grad.is_contiguous() and is_expanded(grad):  # assigned manually, and not writable
            grad = grad.contiguous()
            self.parameter.grad = grad
        return grad

    def shared_grad(self, allocate: Callable[[int], memoryview]) -> torch.Tensor:
        """Move ``.grad`` to shared memory that servers on this host can read, and return it.

        It stays there unless the user replaces it between steps.
        """
        grad = self.dense_grad()
        shared = self._open_shared(grad, allocate)
        if shared is None or grad.data_ptr() == shared.data_ptr():
            return grad
        shared.copy_(grad.data)
        self.parameter.grad = grad = shared.data
        return grad

    def copy_to_shared(self, allocate: Callable[[int], memoryview]) -> torch.Tensor | None:
        """Return a copy of ``.grad`` in shared memory, or None if it cannot be sent from there."""
        grad = self.dense_grad()
        shared = self._open_shared(grad, allocate)
        if shared is None:
            return None
        if grad.data_ptr() != shared.data_ptr():
            return shared.copy_(grad.data)
        if count_holders(shared) > 2:  # the script's alias would see the sum arrive
            return None
        grad.data = self.acquire_buffer(grad).copy_(shared)
        return shared

    def _open_shared(
        self, grad: torch.Tensor, allocate: Callable[[int], memoryview]
    ) -> torch.Tensor | None:
        if not is_zero_copy(grad.data) or self.spec.wire != self.spec.dtype:
            return None
        if self._shared is None:
            memory = allocate(self.spec.nbytes)
            self._shared = torch.frombuffer(memory, dtype=grad.dtype).view(grad.shape).data
        return self._shared

    def acquire_buffer(self, grad: torch.Tensor) -> torch.Tensor:
        """Return uninitialized memory like that of ``grad``. It is reused on a CPU."""
        spare = self._spare
        self._spare = None
        if spare is not None and _describe_memory(spare) == _describe_memory(grad):
            return spare
        with torch.inference_mode(False):
            return torch.empty_like(grad, requires_grad=False)

    def release_buffer(self, buffer: torch.Tensor) -> None:
        """Keep CPU memory for the next sum, since fresh pages are slow. Devices have a cache."""
        if buffer.is_cpu and buffer is not self._shared:
            self._spare = buffer

    def store_mean(self, own: OwnGradient, mean: torch.Tensor) -> None:
        """Give a gradient the values of ``mean``: by taking its memory, if nothing would notice."""
        grad = own.grad
        may_move = own.is_movable and (grad.is_cpu or self.is_fresh)  # a graph may have its address
        if may_move and count_holders(grad) == 1 and not grad.is_inference():
            unused = grad.data
            grad.data = mean
        else:
            unused = mean
            with torch.inference_mode():  # in this mode every tensor can be written
                grad.data.copy_(mean)
        if own.buffer is not None and unused.untyped_storage().nbytes() == unused.nbytes:
            self.release_buffer(unused)

    def require_finite(self, rank: int) -> None:
        """Raise NonFinite if the gradient holds an infinity or a NaN."""
        grad = self.parameter.grad
        stays_sparse = self.sparse and grad is not None and grad.is_sparse
        grad = grad.coalesce().values() if grad is not None and stays_sparse else self.dense_grad()
        bad = int((~torch.isfinite(grad)).sum())
        if bad:
            raise NonFinite(
                f"gradient of {self.spec.name!r} on rank {rank} has {bad} values of "
                f"{grad.numel()} that are not finite",
                tensor=self.spec.name,
                peer=f"rank {rank}",
                hint="check this rank's batch and loss, or lower the learning rate",
            )

    def empty_grad(self) -> torch.Tensor:
        """Return zeros in the parameter's layout, to receive an averaged gradient."""
        return torch.zeros_like(self.parameter, memory_format=torch.preserve_format)

    def take(self, mean: torch.Tensor) -> None:
        """Store ``mean`` in ``.grad``, overwriting an existing dense gradient in place."""
        grad = self.parameter.grad
        if grad is None or grad.layout != torch.strided:
            self.parameter.grad = mean
        elif grad is not mean:
            with torch.no_grad():
                grad.copy_(mean)
        if self.scale is not None:
            self.scale.mark_scaled()


def _describe_memory(tensor: torch.Tensor) -> tuple[Any, ...]:
    return tensor.shape, tensor.stride(), tensor.dtype, tensor.device, tensor.is_conj()


class GradientRound(Protocol):
    """One reduction of one gradient. ``grad`` is the tensor that this rank pushed, if any."""

    tracked: Tracked
    grad: torch.Tensor | None
    urgency: int

    @property
    def done(self) -> bool:
        """Whether the reduction has completed or failed."""

    def wait(self) -> bool:
        """Wait for the reduction, and return whether any rank contributed. Raises if it failed."""

    def finish(self) -> None:
        """Store the averaged gradient in ``.grad``. Call ``wait`` first.

        Raises:
            UsageError: If the gradient was modified while in flight (V4).
        """

    def mean(self) -> torch.Tensor:
        """Return the averaged gradient, even if ``.grad`` was reassigned. Call ``wait`` first.

        Raises:
            UsageError: If the gradient was modified while in flight (V4).
        """

    def discard(self) -> None:
        """Wait until the caller may overwrite the pushed gradient."""


class TensorRound:
    """The pending reduction of a gradient that is sent separately, not in a shared buffer."""

    __slots__ = ("_handle", "_own", "_sink", "grad", "tracked", "urgency")

    def __init__(
        self,
        tracked: Tracked,
        handle: Handle,
        sink: Result | None,
        own: OwnGradient | None,
        urgency: int,
    ) -> None:
        self.tracked = tracked
        self.grad = None if own is None else own.grad  # None: this rank was absent
        self.urgency = urgency
        self._handle = handle
        self._sink = sink
        self._own = own

    @property
    def done(self) -> bool:
        return self._handle.done()

    @profiled("gradsum::wait")
    def wait(self) -> bool:
        is_present = self._handle.wait().present
        if self._own is not None:
            self._own.end_watch()
        return is_present

    def finish(self) -> None:
        if self._own is not None:
            self._own.require_same(self.tracked.parameter.grad, self.tracked.spec.name)
        if self._sink is not None:
            self.tracked.take(self.mean())

    def mean(self) -> torch.Tensor:
        own = self._own
        if own is not None:
            own.require_same(own.grad, self.tracked.spec.name)
        if self._sink is None:
            raise UsageError(
                f"cannot read the averaged gradient: the sum of {self.tracked.spec.name!r} was "
                "discarded",
                tensor=self.tracked.spec.name,
            )
        mean = self._sink.finish()
        if own is None:
            return mean
        if own.buffer is not None:
            mean = own.buffer
        if mean is not own.grad:
            self.tracked.store_mean(own, mean)
        return own.grad

    def discard(self) -> None:
        own = self._own
        if own is None or not self.wait() or not isinstance(self._sink, TensorSink):
            return
        self._sink.finish()  # else a copy to the device could land after zero_grad()
        if own.buffer is not None and own.buffer is not own.grad:
            self.tracked.release_buffer(own.buffer)


class LocalRound:
    """The gradient of a parameter that no other rank holds; implements GradientRound."""

    done = True

    def __init__(self, tracked: Tracked, own: OwnGradient, urgency: int) -> None:
        self.tracked = tracked
        self.grad: torch.Tensor | None = own.grad
        self.urgency = urgency
        self._own = own

    def wait(self) -> bool:
        self._own.end_watch()
        return True

    def finish(self) -> None: ...

    def mean(self) -> torch.Tensor:
        self._own.require_same(self.grad, self.tracked.spec.name)
        return self._own.grad

    def discard(self) -> None: ...

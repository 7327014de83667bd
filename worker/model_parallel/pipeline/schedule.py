"""Runs the forward and backward passes of one stage in 1F1B order.

Sends never block, and shapes travel with the tensors. So a stage waits only for the activations or
gradients that it needs next. When and how the weights change is up to an update policy.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Iterator
from typing import Any, Final, NamedTuple, Protocol

import torch
from torch import Tensor

from gradsum.errors import MismatchError, UsageError
from gradsum.tracing.trace import Span, StageArgs, Trace
from gradsum.worker.exchange import Group
from gradsum.worker.model_parallel.pipeline.chain import Batch, StageOutput
from gradsum.worker.model_parallel.pipeline.counts import CountWatcher, Denominator
from gradsum.worker.model_parallel.pipeline.microbatches import map_tensors
from gradsum.worker.model_parallel.pipeline.normalization import Term, find_terms
from gradsum.worker.model_parallel.pipeline.stage import Stage

_NO_CONTEXT: Final = contextlib.nullcontext()


class UpdatePolicy(Protocol):
    """The callbacks of the stage loop. ``index`` counts the micro-batches of all steps."""

    def weights_for(self, index: int) -> dict[str, Tensor] | None:
        """Return the weights for a forward pass, or None for the stage's parameters."""

    def scale_loss(self, index: int, loss: Tensor) -> tuple[Tensor, Tensor | None]:
        """Return the value to differentiate and its gradient (None for 1), on the last stage."""

    def after_backward(self, index: int) -> None:
        """Handle the gradients of a backward pass. Frozen stages call this too."""


class _Pending(NamedTuple):
    """A micro-batch that awaits its backward pass, with the tensors that require gradients."""

    number: int
    inputs: list[Tensor]
    outputs: list[Tensor]
    loss_grad: Tensor | None


class StageLoop:
    """Connects a stage to its neighbors.

    Args:
        stage: This rank's part of the model.
        group: The ranks of the pipeline, in stage order.
        replica: The index of the pipeline.
        device: The device of the stage.
        trace: Receives a span for each pass.

    Attributes:
        started: The number of training forward passes so far, which is the next one's index.
        pending: The micro-batches that await their backward pass, oldest first.
        warmup: The number of pending micro-batches that keeps all later stages busy.
        denominators: The counts that the last stage reads in each forward pass.
    """

    def __init__(
        self, stage: Stage, group: Group, replica: int, device: torch.device, trace: Trace | None
    ) -> None:
        self.stage, self.group, self.replica, self.device = stage, group, replica, device
        self.started = 0
        self.pending: deque[_Pending] = deque()
        self.warmup = group.size - 1 - group.index
        self.is_last = self.warmup == 0
        self._previous = group.ranks[group.index - 1] if group.index else None
        self._next = None if self.is_last else group.ranks[group.index + 1]
        self._trace = trace
        self.denominators: tuple[Denominator, ...] = ()
        self._watcher: CountWatcher | None = None

    def check_call(self, call: str) -> None:
        """Raise MismatchError unless the previous stage has described its call in the same way."""
        what = "the start of a batch"
        if self._next is not None:
            self.group.send((), self._next, what, call)
        if self._previous is not None:
            _, other = self.group.recv(self._previous, "cpu", what)
            if other != call:
                stage = self.group.index
                raise MismatchError(
                    f"stage {stage} of pipeline {self.replica} called {call}, "
                    f"but stage {stage - 1} called {other}",
                    hint="give all stages of a pipeline the same batch: shard the data and seed "
                    "its shuffling and augmentation by pipe.replica, not by rank",
                )

    def forward(self, batch: Batch, policy: UpdatePolicy) -> None:
        """Run the forward pass of the next micro-batch, and queue its backward pass."""
        index = self.started
        self.started += 1
        inputs, result = self._run_forward("forward", index, batch, policy.weights_for(index))
        loss_grad = None
        if self.is_last:
            if result.loss is None:
                raise UsageError("the model returned no loss", hint="pass labels, or a loss_fn")
            loss, loss_grad = policy.scale_loss(index, result.loss)
            result = [loss]
        leaves = [tensor for tensor in inputs if tensor.requires_grad]
        outputs = [tensor for tensor in result if tensor.requires_grad]
        self.pending.append(_Pending(index, leaves, outputs, loss_grad))

    def backward(self, policy: UpdatePolicy) -> None:
        """Run the backward pass of the oldest pending micro-batch."""
        grads: Tensor | list[Tensor] | None
        index, inputs, outputs, grads = self.pending.popleft()
        what = f"the backward pass of micro-batch {index}"
        if outputs and self._next is not None:
            grads, used = self.group.recv(self._next, self.device, what)
            if used is not None:  # None, for all of them, needs no serialization
                outputs = [outputs[position] for position in used]
        with self.disable_autocast():
            if outputs:
                with self.record("backward", index):
                    torch.autograd.backward(outputs, grads)
            if inputs and self._previous is not None:
                by_position = {i: t.grad for i, t in enumerate(inputs) if t.grad is not None}
                used = None if len(by_position) == len(inputs) else list(by_position)
                self.group.send(list(by_position.values()), self._previous, what, used)
            policy.after_backward(index)

    def drain(self, policy: UpdatePolicy, keep: int = 0) -> None:
        """Run backward passes until at most ``keep`` micro-batches are pending."""
        while len(self.pending) > keep:
            self.backward(policy)

    def list_terms(self, loss: Tensor) -> list[Term]:
        """Return the summands and the denominators of the latest forward pass's loss."""
        return [*find_terms(loss), *(self._watcher.list_terms() if self._watcher else ())]

    @torch.no_grad()
    def infer(self, batches: list[Batch], *, needs_graph: bool) -> Iterator[StageOutput]:
        """Run forward passes without gradients. Only the last stage yields their results.

        Args:
            needs_graph: Whether the losses must have an autograd graph, for ``list_terms``.
        """
        for index, batch in enumerate(batches):
            with contextlib.ExitStack() as stack:
                if needs_graph and self.is_last:
                    stack.enter_context(_record_factors())
                    batch = Batch(*map_tensors(_leave_inference_mode, batch))
                _, result = self._run_forward("evaluation", index, batch, None)
            if self.is_last:
                yield result

    def _run_forward(
        self, name: str, index: int, batch: Batch, weights: dict[str, Tensor] | None
    ) -> tuple[tuple[Tensor, ...], Any]:
        what, inputs = f"the {name} pass of micro-batch {index}", None
        if self._previous is not None:
            tensors, flags = self.group.recv(self._previous, self.device, what)
            flags = flags or [True] * len(tensors)
            inputs = tuple(map(Tensor.requires_grad_, tensors, flags, strict=True))
        if self.is_last and self.denominators:
            self._watcher = CountWatcher(self.denominators)
        with self.record(name, index):
            result: Any = self.stage.forward(batch, inputs, weights, self._watcher)
        if self._next is not None:
            flags = [tensor.requires_grad for tensor in result]
            self.group.send(result, self._next, what, None if all(flags) else flags)
        return inputs or (), result

    def disable_autocast(self) -> contextlib.AbstractContextManager[Any]:
        """Return a context without the caller's autocast, which is meant for forward passes."""
        if torch.is_autocast_enabled(self.device.type):
            return torch.autocast(self.device.type, enabled=False)
        return _NO_CONTEXT

    def record(self, name: str, index: int | None = None) -> contextlib.AbstractContextManager[Any]:
        """Add a span to the timeline. On an accelerator, it covers the launch of the kernels."""
        if self._trace is None:
            return _NO_CONTEXT
        return _record_span(self._trace, name, StageArgs(self.replica, self.group.index, index))


@contextlib.contextmanager
def _record_span(trace: Trace, name: str, args: StageArgs) -> Iterator[None]:
    start = time.monotonic()
    yield
    trace.add(Span("stage", name, start, time.monotonic(), args))


@contextlib.contextmanager
def _record_factors() -> Iterator[None]:
    """Record an autograd graph that keeps only the scalars, and so takes no memory."""

    def pack(tensor: Tensor) -> Tensor:
        return tensor.detach() if tensor.numel() == 1 else torch.empty(tensor.shape, device="meta")

    with torch.inference_mode(False), torch.enable_grad():
        with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
            yield


def _leave_inference_mode(_: str, tensor: Tensor) -> Tensor:
    return tensor.clone() if tensor.is_inference() else tensor

"""GlobalBatch: one rank's micro-batches of a step whose total size does not depend on the ranks.

- All ranks run the same number of micro-batches, since FSDP and SyncBatchNorm communicate in each.
  A rank with too few samples runs a *filler*, whose weight is 0.
- The weights turn the mean over ranks of the accumulated gradients into the mean over all samples.
- FSDP2 sums after every micro-batch. Otherwise it would keep unsharded gradients, and need more
  memory as nodes leave.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

import torch
from torch.nn.parallel import DistributedDataParallel

from gradsum.errors import UsageError
from gradsum.worker.calls.client import Client
from gradsum.worker.compat.dynamo import untraced
from gradsum.worker.compat.tensors import get_version
from gradsum.worker.data_parallel.optimizer.gradients import Gradients
from gradsum.worker.features.components import LocalStepper
from gradsum.worker.steps.parallel_models import ParallelModels
from gradsum.worker.steps.parts import Parts
from gradsum.worker.steps.tracker import Step, StepListener, StepTracker, parameters_of

_LOOP: Final = (
    "in each iteration, call optimizer.zero_grad(), then 'for inputs in batch: "
    "batch.scale_loss(loss).backward()', and then optimizer.step()"
)


class MicroBatch(NamedTuple):
    """The samples of one forward pass, or their indices, and the factor for their mean loss."""

    samples: list[Any]
    weight: float


def split_batch(samples: list[Any], place: int, ranks: int, size: int) -> list[MicroBatch]:
    """Return a rank's part of a global batch, in even micro-batches of at most ``size`` samples."""
    own, count = samples[place::ranks], -(-len(samples) // (ranks * size))
    filler = samples[: min(2, size)]  # BatchNorm needs two samples
    parts = (own[index::count] for index in range(count))
    return [MicroBatch(part or filler, len(part) * ranks / len(samples)) for part in parts]


class Accumulator(StepListener):
    """Defers the sums of a State's models, and checks that no step splits a global batch."""

    def __init__(self, client: Client, parts: Parts) -> None:
        if client.split or client.features.select(LocalStepper):
            other = "a pipeline or split experts" if client.split else "LocalSGD or DiLoCo"
            raise UsageError(f"global_batch cannot be combined with {other}", hint="omit it")
        if not all(gradients._average for gradients in client.features.select(Gradients)):
            raise UsageError("global_batch cannot be combined with op=Sum", hint="use op=Average")
        self.client = client
        self.batch: GlobalBatch | None = None
        self._optimizers = list(dict.fromkeys([*parts.optimizers.values(), *client.optimizers()]))
        self._trackers = [StepTracker(self, None, optimizer=each) for each in self._optimizers]
        modules = (module for part in parts.modules.values() for module in part.modules())
        models = {module for module in modules if isinstance(module, DistributedDataParallel)}
        models.update(client.features.get(ParallelModels).models)
        self._reducers: list[Any] = [*client.optimizers()]
        # torch fails if the first pass of a static graph is inside no_sync().
        self._reducers += [model for model in models if not getattr(model, "static_graph", False)]

    def close(self) -> None:
        """Stop following the optimizers, and leave any ``no_sync()``."""
        for tracker in self._trackers:
            tracker.close()
        if self.batch is not None:
            self.batch._deferred.close()

    def defer_sums(self, stack: contextlib.ExitStack) -> None:
        """Let gradients accumulate locally until ``stack`` is closed."""
        for reducer in self._reducers:
            stack.enter_context(reducer.no_sync())

    def sample_gradients(self) -> list[tuple[torch.Tensor, int, int]]:
        """Return one parameter of each optimizer, with the id and version of its gradient."""
        found = []
        for optimizer in self._optimizers:
            for parameter in parameters_of(optimizer):
                if (grad := parameter.grad) is not None:
                    found.append((parameter, id(grad), get_version(grad)))
                    break
        return found

    def begin_step(self, step: Step) -> None:
        if self.batch is not None and not self.batch._is_complete and not step.has_closure:
            raise self.describe_misuse("the optimizer steps before the inner loop has ended")

    def end_batch(self) -> None:
        """Raise UsageError if the loop has used only a part of the current batch."""
        if self.batch is not None and self.batch._has_begun and not self.batch._is_complete:
            raise self.describe_misuse("the loop over the micro-batches was left early")
        self.batch = None

    def describe_misuse(self, problem: str) -> UsageError:
        """Return the error for a loop whose result would depend on the number of ranks."""
        return UsageError(f"global_batch on rank {self.client.session.rank}: {problem}", hint=_LOOP)


class GlobalBatch:
    """This rank's micro-batches of one optimizer step. Iterate over it to get them.

    Example::

        for batch in state.batches(loader, global_batch=512):
            optimizer.zero_grad()
            for inputs, labels in batch:
                batch.scale_loss(criterion(model(inputs), labels)).backward()
            optimizer.step()

    Attributes:
        weight: The factor of ``scale_loss`` for the current micro-batch. It is 0 if this rank has
            no samples left for it, and repeats others only to take part in the collectives.
    """

    def __init__(self, accumulator: Accumulator, loaded: Sequence[tuple[Any, float]]) -> None:
        self.weight = 0.0
        self._accumulator, self._loaded = accumulator, loaded
        self._deferred = contextlib.ExitStack()
        self._has_begun = self._is_complete = self._has_backward = False
        self._index = -1
        self._gradients: list[tuple[torch.Tensor, int, int]] = []

    def __iter__(self) -> Iterator[Any]:
        accumulator = self._accumulator
        if accumulator.batch is not self:
            raise accumulator.describe_misuse("a batch is used after the next one was requested")
        self._has_begun, self._is_complete = True, False
        for index, (inputs, weight) in enumerate(self._loaded):
            self._index, self.weight, self._has_backward = index, weight, False
            self._gradients = accumulator.sample_gradients() if index else []
            with self._deferred:
                if index < len(self._loaded) - 1:
                    accumulator.defer_sums(self._deferred)
                yield inputs
            if not self._has_backward and torch.is_grad_enabled():
                raise accumulator.describe_misuse(
                    "a micro-batch had no backward pass through batch.scale_loss(loss)"
                )
        self._index, self._is_complete = -1, True

    @untraced
    def scale_loss(self, loss: torch.Tensor) -> torch.Tensor:
        """Weight the mean loss of the current micro-batch by its share of the global batch.

        The results of one step add up to this rank's loss, whose mean over the ranks is that of
        the global batch.

        Raises:
            UsageError: If called outside of the loop over this batch.
        """
        if self._index < 0:
            raise self._accumulator.describe_misuse("scale_loss() is outside of the inner loop")
        scaled = loss * self.weight
        if scaled.requires_grad:
            scaled.register_hook(self._begin_backward)
        return scaled

    @untraced
    def _begin_backward(self, _: torch.Tensor) -> None:
        before, self._gradients, self._has_backward = self._gradients, [], True
        for parameter, identity, version in before:
            grad = parameter.grad
            if grad is None or (id(grad) == identity and get_version(grad) != version):
                raise self._accumulator.describe_misuse(
                    "gradients are reset inside the loop over the micro-batches"
                )

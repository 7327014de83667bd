"""The base class for training modes in which ranks step locally and exchange parameter deltas.

Subclasses average deltas in rounds (rounds.py) or add them to values on the servers
(asynchronous.py). A parameter is identified by its index in the optimizer.
"""

from __future__ import annotations

import contextlib
import time
import weakref
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch

from gradsum.errors import UsageError
from gradsum.tracing.trace import Span, StepArgs
from gradsum.worker.compat import patches
from gradsum.worker.compat.fsdp import is_fsdp_module
from gradsum.worker.data_parallel.local_sgd.replicas import ReplicaGroup
from gradsum.worker.data_parallel.local_sgd.schedule import StalenessHistogram
from gradsum.worker.features.components import LocalStepper
from gradsum.worker.steps.drift import DriftCheck
from gradsum.worker.steps.optimizer_wrappers import unwrap_optimizer
from gradsum.worker.steps.parallel_models import ParallelModels
from gradsum.worker.steps.tracker import Step, StepListener, StepTracker, parameters_of
from gradsum.worker.steps.weights import WeightWatch, to_local


def _load_module(original: Callable[..., Any], module: Any, *args: Any, **kwargs: Any) -> Any:
    """Run ``Module.load_state_dict``, and notify the synchronizers of the loaded parameters."""
    result = original(module, *args, **kwargs)
    written = set(module.parameters()) if _active else set()
    for synchronizer in filter(None, (reference() for reference in _active.valuerefs())):
        parameters = list(synchronizer.parameters.values())
        if 2 * len(written.intersection(parameters)) > len(parameters):
            synchronizer.watch.announce_load()
    return result


_active: weakref.WeakValueDictionary[int, Synchronizer] = weakref.WeakValueDictionary()


class Synchronizer(StepListener, LocalStepper):
    """Synchronizes the parameters of an optimizer that steps independently on each rank."""

    state_name = "local_sgd"

    def __init__(
        self, group: ReplicaGroup, optimizer: torch.optim.Optimizer, model: torch.nn.Module | None
    ) -> None:
        self.group, self.name = group, group.name
        self.optimizer = unwrap_optimizer(optimizer)
        self.model = model
        self.parameters = {}
        self.watch = WeightWatch(self.parameters)
        self.windows = 0
        self.staleness = StalenessHistogram()
        self.left = False
        """Whether this rank has called ``join()``."""
        self.tracker = StepTracker(self, group.session, optimizer=optimizer)
        held = self.parameters
        self.drift: DriftCheck = DriftCheck(
            group.client, group.name, model, lambda: _name_by_index(held)
        )
        self.cleanup = contextlib.ExitStack()
        self.is_omitted = False
        self._began = 0.0
        self._missing = 0

    def open(self, named: list[tuple[str, torch.Tensor]]) -> None:
        """Start synchronizing, after broadcasting ``named`` from the lowest rank. Collective."""
        client, held = self.group.client, set(parameters_of(self.optimizer))
        steppers = client.features.select(LocalStepper)
        others = {p for stepper in steppers for p in stepper.parameters.values()} - held
        try:
            client.apply_delayed_steps()
            self.start([(name, tensor) for name, tensor in named if tensor not in others])
        except BaseException:
            self.close()
            raise
        for component in client.components:
            component.suspend_sums(set(map(id, held)))
        for module in list(client.features.get(ParallelModels).models):
            trainable = {p for p in module.parameters() if p.requires_grad}
            if trainable & held and trainable <= held | others:  # else others need its sums
                self.cleanup.enter_context(module.no_sync())
        patches.MODULE_LOAD.install(_load_module)
        _active[id(self)] = self
        client.session.notes["missing_steps"] = self.staleness.counts
        client.session.notes["missing_sum"] = self.staleness.sum
        client.features.add(self)

    def close(self) -> None:
        """Stop tracking the optimizer's steps, and remove all hooks."""
        self.tracker.close()
        _active.pop(id(self), None)
        self.cleanup.close()
        self.group.client.features.remove(self)

    @contextlib.contextmanager
    def omit_from_checkpoints(self) -> Iterator[None]:
        """Leave this synchronizer's state out of the optimizer's state dict, which copies it."""
        was_omitted, self.is_omitted = self.is_omitted, True
        try:
            yield
        finally:
            self.is_omitted = was_omitted

    def find_trainable(self) -> dict[int, torch.Tensor]:
        """Return the parameters that a step may change now."""
        held = dict(enumerate(parameters_of(self.optimizer)))
        if any(held.get(index) is not p for index, p in self.parameters.items()):
            raise UsageError(
                "parameters of the optimizer were removed, replaced or reordered during training",
                hint="add parameters with add_param_group(), and freeze them with requires_grad_()",
            )
        return {index: p for index, p in held.items() if p.requires_grad or p.grad is not None}

    def begin_step(self, step: Step) -> None:
        self.inspect_parameters()
        self._missing = self.get_staleness()
        self.staleness.add(self._missing)
        self._began = time.monotonic()

    def end_step(self, step: Step) -> None:
        self.windows += 1
        self.advance()
        self.watch.mark()
        if step.found_inf is True:  # the backward pass may have been skipped too
            reshard(self.model)
        session = self.group.session
        if session.trace is not None:
            name = f"{self.group.name} step {self.windows}"
            args = StepArgs(self.windows, self._missing)
            session.trace.add(Span("step", name, self._began, time.monotonic(), args))
        session.mark_step()

    @torch.inference_mode(False)
    def finish(self) -> None:
        """Exchange all outstanding updates, so that all ranks have equal parameters. Collective."""
        if not self.left:
            self.inspect_parameters()
            self.flush()
            self.watch.mark()
            reshard(self.model)
            self.compare_replicas()

    def note_broadcast(self, tensors: Iterable[torch.Tensor]) -> None:
        """Adopt parameters that were just broadcast as the new global values. Collective."""
        written = {tensor.data_ptr() for tensor in tensors if tensor.numel()}
        indices = [i for i, p in self.parameters.items() if to_local(p).data_ptr() in written]
        if indices and not self.left:
            self.adopt_weights(indices)
            self.watch.mark()

    @abstractmethod
    def start(self, named: list[tuple[str, torch.Tensor]]) -> None:
        """Initialize all ranks with the same weights, or resume from a loaded checkpoint."""

    @abstractmethod
    def inspect_parameters(self) -> None:
        """Look for parameters that were loaded or added since the last step."""

    @abstractmethod
    def adopt_weights(self, indices: list[int]) -> None:
        """Set the global values of parameters to their current ones, which all ranks share."""

    @abstractmethod
    def get_staleness(self) -> int:
        """Return how many steps of each other rank are not yet reflected in the local weights."""

    @abstractmethod
    def advance(self) -> None:
        """Send and apply the parameter deltas that are due after an optimizer step."""

    @abstractmethod
    def flush(self) -> None:
        """Send all remaining parameter deltas, and apply those of all ranks."""

    @abstractmethod
    def compare_replicas(self) -> None:
        """Have the ranks' parameters compared, after ``flush`` has made them equal."""


def _name_by_index(parameters: dict[int, torch.Tensor]) -> list[tuple[str, torch.Tensor]]:
    return [(f"number {index} of the optimizer", p) for index, p in parameters.items()]


def reshard(model: torch.nn.Module | None) -> None:
    """Free the gathered weights that FSDP keeps after a forward pass without a backward pass."""
    module: Any
    for module in filter(is_fsdp_module, () if model is None else model.modules()):
        module.reshard()

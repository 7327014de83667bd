"""Synchronizer: the base class that follows the steps and the parameters of a local optimizer.

Subclasses exchange deltas in rounds (rounds.py) or through values on the servers (running.py). A
parameter is identified by its index in the optimizer.
"""

from __future__ import annotations

import contextlib
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch

from gradsum.errors import UsageError
from gradsum.tracing.trace import Span, StepArgs
from gradsum.worker.training.ddp.fsdp_hook import is_fsdp_module
from gradsum.worker.training.local_sgd.replicas import ReplicaGroup
from gradsum.worker.training.local_sgd.schedule import StalenessHistogram
from gradsum.worker.training.steps.patching import unwrap_optimizer, wrap_once
from gradsum.worker.training.steps.tracker import Step, StepListener, StepTracker, parameters_of
from gradsum.worker.training.steps.weights import WeightWatch, to_local


def _load_module(original: Callable[..., Any], module: Any, *args: Any, **kwargs: Any) -> Any:
    """Report a ``load_state_dict``. A hook would end up in copies and pickles of the model."""
    result = original(module, *args, **kwargs)
    written = set(module.parameters()) if _active else set()
    for each in filter(None, (reference() for reference in _active.valuerefs())):
        if 2 * len(written.intersection(each.parameters.copy().values())) > len(each.parameters):
            each.watch.announce_load()
    return result


_active: weakref.WeakValueDictionary[int, Synchronizer] = weakref.WeakValueDictionary()


class Synchronizer(StepListener, ABC):
    """Keeps the replicas of one optimizer's parameters together."""

    state_name = "local_sgd"

    def __init__(
        self, group: ReplicaGroup, optimizer: torch.optim.Optimizer, model: torch.nn.Module | None
    ) -> None:
        self.group = group
        self.optimizer = unwrap_optimizer(optimizer)
        self.model = model
        self.parameters: dict[int, torch.Tensor] = {}
        """Those that have been trainable at some time."""
        self.watch = WeightWatch(self.parameters)
        self.windows = 0
        """Steps of this rank, including skipped ones."""
        self.staleness = StalenessHistogram()
        self.left = False
        """Whether this rank has called ``join()``."""
        self.tracker = StepTracker(self, group.session, optimizer=optimizer)
        self.cleanup = contextlib.ExitStack()
        self._began = 0.0
        self._missing = 0

    def open(self, named: list[tuple[str, torch.Tensor]]) -> None:
        """Start on all ranks. named: the tensors to copy from the lowest rank."""
        client, held = self.group.client, set(parameters_of(self.optimizer))
        others = {p for each in client.outer.values() for p in each.parameters.values()} - held
        try:
            client.apply_delayed_steps()
            self.start([(name, tensor) for name, tensor in named if tensor not in others])
        except BaseException:
            self.close()
            raise
        client.suspend_sums(held)
        for module in list(client.parallel_models):  # unless other parameters need its sums
            trainable = {p for p in module.parameters() if p.requires_grad}
            if trainable & held and trainable <= held | others:
                self.cleanup.enter_context(module.no_sync())
        wrap_once(torch.nn.Module, "load_state_dict", _load_module)
        _active[id(self)] = self
        client.session.notes["missing_steps"] = self.staleness.counts
        client.outer[self.group.name] = self

    def close(self) -> None:
        """Stop following the optimizer."""
        self.tracker.close()
        _active.pop(id(self), None)
        self.cleanup.close()
        self.group.client.outer.pop(self.group.name, None)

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
        """Give all ranks the same parameters, with all that they have learned. Collective."""
        if not self.left:
            self.inspect_parameters()
            self.flush()
            self.watch.mark()
            reshard(self.model)

    def note_broadcast(self, tensors: Iterable[torch.Tensor]) -> None:
        """Report that all ranks have received ``tensors`` from one of them. Collective."""
        written = {tensor.data_ptr() for tensor in tensors if tensor.numel()}
        indices = [i for i, p in self.parameters.items() if to_local(p).data_ptr() in written]
        if indices and not self.left:
            self.adopt_weights(indices)
            self.watch.mark()

    @abstractmethod
    def start(self, named: list[tuple[str, torch.Tensor]]) -> None:
        """Give all ranks a common starting point."""

    @abstractmethod
    def inspect_parameters(self) -> None:
        """Look for parameters that were loaded or added since the last step."""

    @abstractmethod
    def adopt_weights(self, indices: list[int]) -> None:
        """Make the current values of parameters, which are equal on all ranks, the common ones."""

    @abstractmethod
    def get_staleness(self) -> int:
        """Return how many steps of each other rank the parameters lack."""

    @abstractmethod
    def advance(self) -> None:
        """Send and apply what is due after a step."""

    @abstractmethod
    def flush(self) -> None:
        """Exchange all deltas, for ``finish``."""

    @abstractmethod
    def apply_pending(self) -> None:
        """Apply everything that is in flight."""

    @abstractmethod
    def leave(self) -> None:
        """Send this rank's last deltas; the others continue without it (E7)."""

    def shared(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield parameters with their common values."""
        return iter(())

    def state(self) -> dict[str, Any] | None:
        """Return what a rank needs to join the running job."""
        return None

    @abstractmethod
    def restore(self, state: dict[str, Any] | None) -> None:
        """Continue from another rank's ``state``."""


def reshard(model: torch.nn.Module | None) -> None:
    """Free the gathered weights that FSDP keeps after a forward pass without a backward pass."""
    module: Any
    for module in filter(is_fsdp_module, () if model is None else model.modules()):
        module.reshard()

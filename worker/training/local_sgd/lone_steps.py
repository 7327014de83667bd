"""LoneSteps: follows an optimizer that trains on its own rank alone.

What happens between its steps is decided by a subclass: sums of rounds (``OuterSteps``), or a value
that the servers keep (``RunningSteps``).
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import Any

import torch

from gradsum.trace import Span, StepArgs
from gradsum.worker.calls.client import Client
from gradsum.worker.training.local_sgd.staleness import Staleness


class LoneSteps(ABC):
    """The steps of one optimizer."""

    def __init__(self, client: Client, optimizer: torch.optim.Optimizer, name: str) -> None:
        """name: different for each object of a job, and the same on all ranks."""
        self.client = client
        self.optimizer = optimizer
        self.windows = 0
        """Steps of this rank."""
        self.staleness = Staleness()
        self.left = False
        """Whether this rank has joined: it takes part no more."""
        self.begun = False
        self._name = name
        self._since = 0.0
        self._missing = 0
        self._hooks = [
            optimizer.register_step_pre_hook(lambda *_: self._step_begins()),
            optimizer.register_step_post_hook(lambda *_: self._step_ends()),
        ]
        client.session.notes["missing_steps"] = self.staleness.counts
        client.outer[name] = self

    def _step_begins(self) -> None:
        self.begin()
        self._missing = self.missing()
        self.staleness.add(self._missing)
        self._since = time.monotonic()

    def _step_ends(self) -> None:
        self.windows += 1
        self.stepped()
        session = self.client.session
        if session.trace is not None:
            name, args = f"{self._name} step {self.windows}", StepArgs(self.windows, self._missing)
            session.trace.add(Span("step", name, self._since, time.monotonic(), args))
        session.mark_step()

    def begin(self) -> None:
        """Take the parameters as they are for the start, unless it has begun already."""
        if not self.begun:
            self.begun = True
            self.start()

    def close(self) -> None:
        """The optimizer steps alone from now on."""
        for hook in self._hooks:
            hook.remove()
        self.client.outer.pop(self._name, None)

    @abstractmethod
    def start(self) -> None:
        """The first step begins."""

    @abstractmethod
    def missing(self) -> int:
        """How many steps of each other rank the parameters lack."""

    @abstractmethod
    def stepped(self) -> None:
        """The optimizer has made a step."""

    @abstractmethod
    def settle(self) -> None:
        """Wait for everything that is on its way."""

    @abstractmethod
    def finish(self) -> None:
        """Give all ranks the same parameters, with all that they have learnt. All ranks call it."""

    @abstractmethod
    def leave(self) -> None:
        """Hand over what this rank has learnt; the others go on (E7)."""

    def shared(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Parameters of the model, with the values that all ranks have in common for them."""
        return iter(())

    def state(self) -> dict[str, Any] | None:
        """What a rank needs that joins the running job; call it after ``settle``."""
        return None

    @abstractmethod
    def restore(self, state: dict[str, Any] | None) -> None:
        """Continue like the rank that has given ``state``."""

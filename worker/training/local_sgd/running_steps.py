"""RunningSteps: ranks add their changes to common parameters at any time, and never wait.

The servers keep the parameters as running values (R1). After a step a rank adds what it has changed
since the last time, unless that is still on its way, and goes on. The answer holds what the others
have added meanwhile.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import torch

from gradsum.scheduler.plan.policy import STATE, Policy
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Entry, Sum
from gradsum.worker.tensors.wire_bytes import spec_of
from gradsum.worker.training.local_sgd.flat import Flat
from gradsum.worker.training.local_sgd.lone_steps import LoneSteps

ROOT: Final = 0
"""The rank whose parameters are the start."""


class Running:
    """Parameters of one dtype and device as a running value."""

    def __init__(self, name: str, flat: Flat) -> None:
        self._name = name
        self._flat = flat
        self._entry: Entry | None = None
        self._open: Sum | None = None
        self._mark = torch.empty(0, device="cpu")
        """The parameters when this rank last added to the value."""

    def add(self, client: Client) -> None:
        """Add this rank's part of what it has changed. The first time, the root adds the start."""
        now = self._flat.read()
        if self._entry is None:
            spec = spec_of(self._name, now, Policy(op=STATE, root=ROOT))
            (self._entry,) = client.enter([spec])
            change = now if client.session.rank == ROOT else torch.zeros_like(now)
        else:
            change = (now - self._mark).div_(client.session.size)
        self._mark = now
        self._open = self._entry.sum(
            client.session, change, torch.empty_like(change), average=False, urgency=0
        )

    def ready(self) -> bool:
        """Whether no answer is awaited any more."""
        return self._open is None or self._open.handle.done()

    def take(self) -> None:
        """Continue from the common parameters, with what was learnt since they were asked for."""
        if self._open is not None:
            self._open.handle.wait()
            common = self._open.finish()
            self._flat.write(common + (self._flat.read() - self._mark))
            self._mark, self._open = common, None


class RunningSteps(LoneSteps):
    """The steps of one optimizer."""

    def __init__(
        self,
        client: Client,
        optimizer: torch.optim.Optimizer,
        values: Sequence[Running],
        *,
        name: str,
        window: int,
    ) -> None:
        """window: a rank adds what it has changed after so many steps at the earliest."""
        super().__init__(client, optimizer, name)
        self._values = values
        self._window = window
        self._added = 0  # steps that were done when this rank last added to the values
        self._taken = 0  # the same, of the answer that it has taken

    def start(self) -> None:
        """All ranks begin with the root's parameters."""
        self._add()
        self.settle()

    def _add(self) -> None:
        for value in self._values:
            value.add(self.client)
        self._added = self.windows

    def missing(self) -> int:
        """Steps since the newest common parameters were asked for."""
        return self.windows - self._taken

    def stepped(self) -> None:
        if all(value.ready() for value in self._values):
            self.settle()
            if self.windows - self._added >= self._window:
                self._add()

    def settle(self) -> None:
        for value in self._values:
            value.take()
        self._taken = self._added

    def finish(self) -> None:
        self.leave()
        self.client.session.barrier()  # nobody adds anything from here on
        self._add()
        self.settle()
        self.client.session.barrier()

    def leave(self) -> None:
        self.begin()
        self.settle()
        self._add()
        self.settle()

    def restore(self, state: dict[str, Any] | None) -> None:
        """Nothing to do: a rank that joins reads the values when it begins."""

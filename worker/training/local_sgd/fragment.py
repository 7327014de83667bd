"""Fragment: parameters whose changes are summed together, while training goes on.

A rank holds the outer parameters, which are the same on all ranks: the start, plus the mean change
of every applied round. It works on these, plus its own changes that no applied round contains yet.
So nothing that a rank has learnt is lost when a mean arrives late.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple, TypeAlias

import torch

from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls.client import Client
from gradsum.worker.calls.entry import Sum
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.wire_bytes import spec_of
from gradsum.worker.training.local_sgd.clock import Clock
from gradsum.worker.training.local_sgd.flat import Flat, Tensors

Advance: TypeAlias = Callable[[Tensors, Tensors, Tensors], None]
"""Moves outer parameters by a mean change: (model's parameters, outer ones, their change)."""


class _Open(NamedTuple):
    """A round on its way, and what this rank has contributed."""

    change: torch.Tensor
    sum: Sum


class Fragment:
    """Parameters of one dtype and device, as one flat tensor on the wire."""

    def __init__(
        self, name: str, flat: Flat, clock: Clock, compressor: Compressor, advance: Advance
    ) -> None:
        self.clock = clock
        self.sent = 0
        self.applied = 0
        self._name = name
        self._flat = flat
        self._compressor = compressor
        self._advance = advance
        self._outer = torch.empty(0, device="cpu")
        self._mark = self._outer  # the parameters when this rank last sent, plus what came since
        self._open: deque[_Open] = deque()
        self._rooms: dict[int, torch.Tensor] = {}

    @property
    def parameters(self) -> list[torch.Tensor]:
        """The model's parameters."""
        return self._flat.parameters

    @property
    def outer(self) -> list[torch.Tensor]:
        """The outer ones, in the same order."""
        return self._flat.cut(self._outer)

    def begin(self, outer: torch.Tensor | None = None) -> None:
        """Take the parameters as they are for the outer ones; or the given ones for both."""
        if outer is not None:
            self._flat.write(outer.to(self._flat.parameters[0]))
        self._outer = self._flat.read()
        self._mark = self._outer

    def send(self, client: Client) -> None:
        """Start to sum what has changed since the last time."""
        now = self._flat.read()
        change = self._room(client)
        torch.sub(now, self._mark, out=change)
        self._mark = now
        lane = self.sent % self.clock.open  # a name has one open round at a time
        name = f"{self._name}.{lane}" if lane else self._name
        form = self._compressor.form_for(change, alone=client.session.alone)
        (entry,) = client.enter([spec_of(name, change, Policy(), 1, form)])
        target = change if self.clock.open == 1 else torch.empty_like(change)
        found = entry.sum(client.session, change, target, average=True, urgency=self.sent)
        self._open.append(_Open(change, found))
        self.sent += 1

    def ready(self) -> bool:
        """Whether ``apply`` would not wait."""
        return bool(self._open) and self._open[0].sum.handle.done()

    def apply(self) -> None:
        """Wait for the oldest open round, and move the outer parameters by its mean."""
        round_ = self._open.popleft()
        round_.sum.handle.wait()
        mean = round_.sum.finish()
        own = self._flat.read().sub_(self._mark)  # since the last round was sent
        self._advance(self._flat.parameters, self.outer, self._flat.cut(mean))
        self._mark = self._outer
        for later in self._open:
            self._mark = self._mark + later.change
        self._flat.write(self._mark + own)
        self.applied += 1

    def state(self) -> dict[str, Any]:
        """What a rank needs that joins a running job. No round may be open."""
        return {"sent": self.sent, "outer": self._outer.cpu()}

    def restore(self, state: dict[str, Any]) -> None:
        """Continue like the rank that has given ``state``."""
        self.sent = self.applied = state["sent"]
        self.begin(state["outer"])

    def _room(self, client: Client) -> torch.Tensor:
        """Memory for a change. Servers on this machine read it without a copy, if they can."""
        like, lane = self._flat.parameters[0], self.sent % self.clock.open
        if like.device.type != "cpu" or not client.session.sharing:
            return torch.empty_like(self._outer)
        if lane not in self._rooms:
            memory = client.session.buffer(self._outer.nbytes)
            self._rooms[lane] = torch.frombuffer(memory, dtype=like.dtype)
        return self._rooms[lane]

"""The parameters of one optimizer and the keys under which their gradients are summed.

Rules:

- Parameters take part from the window in which they first appear. Frozen ones are registered and
  ABSENT (V3).
- A parameter that replaces another one of the same name, shape and dtype takes over its key.
- Several optimizers may hold the same parameter, and any of them may be the one that steps. So they
  know each other, and the sums of each have memory of their own.
"""

from __future__ import annotations

import weakref
from collections.abc import Set
from functools import partial
from typing import Any, Self

import torch

from gradsum.errors import UsageError
from gradsum.scheduler.plan.policy import Policy
from gradsum.worker.calls.client import Client
from gradsum.worker.tensors.compression import Compressor
from gradsum.worker.tensors.dynamo import untraced
from gradsum.worker.tensors.parameter_names import ParameterNames
from gradsum.worker.tensors.wire_bytes import SUMMABLE, spec_of
from gradsum.worker.training.compression_state import CompressionState
from gradsum.worker.training.hierarchical.bucket_pushes import pushes_for
from gradsum.worker.training.optimizer.parameters import Tracked
from gradsum.worker.training.optimizer.window import Window


class GradientKeys:
    """The parameters of one optimizer, in registration order."""

    def __init__(
        self,
        client: Client,
        naming: ParameterNames,
        compressor: Compressor,
        passes: int,
        groups: list[dict[str, Any]],
        average: bool,
        compression: CompressionState,
    ) -> None:
        """groups: what ``adopt`` will register. average: False for sums instead of means."""
        self._client = client
        self._session = client.session
        self._naming = naming
        self._compressor = compressor
        self._window = Window(passes)
        self._tracked: list[Tracked] = []
        self._index: dict[str, int] = {}
        self._holders = client.gradient_owners
        self._rivals: weakref.WeakSet[Self] = weakref.WeakSet()
        self.group = client.session.next_group()
        self._average = average
        self._compression = compression
        self._pushes = pushes_for(client, groups, self._tracked, self._rivals, average, compression)
        client.gradient_owners.add(self)

    def adopt(self, groups: list[dict[str, Any]]) -> None:
        """Register parameters that are new in ``groups``; hook those that require a gradient."""
        fresh = [(n, p) for n, p in self._naming.fresh(groups) if p.dtype in SUMMABLE]
        if fresh:
            self._register(fresh)
        myself = weakref.ref(self)
        for index, tracked in enumerate(self._tracked):
            if not tracked.hooks and tracked.parameter.requires_grad:
                tracked.hook(partial(_guarded, myself, index), partial(_fired, myself, index))

    def _register(self, fresh: list[tuple[str, torch.Tensor]]) -> None:
        first = self._window.version
        specs = [
            spec_of(f"{self.group}/{name}", p, Policy(pack=self.group), first, self._wire(p))
            for name, p in fresh
        ]
        new = [
            self._pushes.registered(p, spec)
            for spec, (_, p) in zip(specs, fresh, strict=True)
            if spec.name not in self._index
        ]
        part = self.group if not self._tracked else f"{self.group}+{len(self._tracked)}"
        keys = dict(
            zip((s.name for s in new), self._session.register(new, part), strict=True)
            if new
            else ()
        )
        for spec, (_, parameter) in zip(specs, fresh, strict=True):
            if spec.name in keys:
                self._index[spec.name] = len(self._tracked)
                self._tracked.append(Tracked(parameter, spec, keys[spec.name]))
            else:
                self._replace(self._tracked[self._index[spec.name]], parameter, spec.shape)
        self._window.grow(len(new))
        self._pushes.grow(len(new), self.group)
        self._meet({id(parameter) for _, parameter in fresh})

    def _replace(self, tracked: Tracked, parameter: torch.Tensor, shape: tuple[int, ...]) -> None:
        if shape != tracked.spec.shape or SUMMABLE[parameter.dtype][0] != tracked.spec.dtype:
            raise UsageError(
                f"parameter {tracked.spec.name!r} was replaced by one of another shape or dtype",
                tensor=tracked.spec.name,
                hint="make a new optimizer and wrap it",
            )
        tracked.unhook()
        tracked.parameter = parameter

    def _wire(self, parameter: torch.Tensor) -> str | None:
        return self._compressor.form_for(parameter, alone=self._session.alone)

    # -- gradients to push at the end of a window --------------------------------------------------

    def _unsent(self) -> list[int]:
        """All are checked before the first is pushed, so an error leaves none of them half sent."""
        sent = self._window.pushed
        if len(sent) == len(self._tracked):
            return []
        by_hand = [i for i, each in enumerate(self._tracked) if i not in sent and each.by_hand()]
        push = [i for i in self._window.unsent(by_hand) if self._tracked[i].has_grad()]
        for index in push:
            self._check(index)
        return push

    def _check(self, index: int) -> None:
        if self._session.settings.nan_guard:
            self._tracked[index].require_finite(self._session.rank)

    # -- several optimizers over one parameter -------------------------------------------------

    def _meet(self, fresh: set[int]) -> None:
        """Other optimizers of the same parameters give way: the newest counts until another one
        steps."""
        for other in list(self._holders):
            if other is not self and other.holds(fresh):
                self._rivals.add(other)
                other._rivals.add(self)
                other.give_way(frozenset())

    def holds(self, parameters: set[int]) -> bool:
        """Whether any of these parameters, given by id, belongs to this optimizer."""
        return any(id(tracked.parameter) in parameters for tracked in self._tracked)

    def give_way(self, summed: Set[int]) -> None:
        """Another optimizer of the same parameters was wrapped, or has used the sums of those in
        ``summed``, given by id."""
        raise NotImplementedError

    def guard(self, index: int) -> None:
        """A gradient is about to be accumulated."""
        raise NotImplementedError

    def fired(self, index: int) -> None:
        """A gradient has been accumulated."""
        raise NotImplementedError


@untraced
def _guarded(keys: weakref.ref[GradientKeys], index: int, _grad: torch.Tensor) -> None:
    alive = keys()
    if alive is not None:
        alive.guard(index)


@untraced
def _fired(keys: weakref.ref[GradientKeys], index: int, _parameter: torch.Tensor) -> None:
    alive = keys()
    if alive is not None:
        alive.fired(index)

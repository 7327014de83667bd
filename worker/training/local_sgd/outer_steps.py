"""OuterSteps: sums what steps have changed, in rounds.

After each step the fragments say what is to be sent, and which means must be here before the next
one (``Clock``).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch

from gradsum.worker.calls.client import Client
from gradsum.worker.training.local_sgd.fragment import Fragment
from gradsum.worker.training.local_sgd.lone_steps import LoneSteps


class OuterSteps(LoneSteps):
    """The rounds of one optimizer. All ranks make the same ones, in any time."""

    def __init__(
        self,
        client: Client,
        optimizer: torch.optim.Optimizer,
        fragments: Sequence[Fragment],
        *,
        name: str,
        outer: torch.optim.Optimizer | None = None,
        early: bool = False,
    ) -> None:
        """outer: the optimizer of the outer parameters. early: apply a mean as soon as it is here,
        and not only when its time has come."""
        super().__init__(client, optimizer, name)
        self._fragments = fragments
        self._steps = 0  # since the start, or since the last ``finish``
        self._before = [0 for _ in fragments]  # rounds before ``_steps`` began to count
        self._outer = outer
        self._early = early

    def start(self) -> None:
        for fragment in self._fragments:
            fragment.begin()

    def _places(self) -> Iterator[tuple[Fragment, int]]:
        return zip(self._fragments, self._before, strict=True)

    def missing(self) -> int:
        contained = (f.clock.covered(f.applied - before) for f, before in self._places())
        return self._steps - min(contained, default=0)

    def stepped(self) -> None:
        self._steps += 1
        for fragment, before in self._places():
            if fragment.sent - before < fragment.clock.sent(self._steps):
                fragment.send(self.client)
        for fragment, before in self._places():
            while fragment.applied - before < fragment.clock.due(self._steps):
                fragment.apply()
            while self._early and fragment.ready():
                fragment.apply()

    def settle(self) -> None:
        for fragment in self._fragments:
            while fragment.applied < fragment.sent:
                fragment.apply()

    def finish(self) -> None:
        """Ranks that have made fewer rounds make up for them."""
        self.begin()
        self.settle()
        mine = [
            fragment.sent + (self._steps > fragment.clock.covered(fragment.sent - before))
            for fragment, before in self._places()
        ]
        seen = self.client.session.gather("last rounds", mine).values()
        for fragment, *counts in zip(self._fragments, *seen, strict=True):
            while fragment.sent < max(counts):
                self._one_more(fragment)
        self._restart()

    def leave(self) -> None:
        self.left = True
        if self.begun:
            self.settle()
            for fragment in self._fragments:
                self._one_more(fragment)
            self._restart()

    def _one_more(self, fragment: Fragment) -> None:
        fragment.send(self.client)
        fragment.apply()

    def _restart(self) -> None:
        self._before = [fragment.sent for fragment in self._fragments]
        self._steps = 0

    def shared(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        for fragment in self._fragments if self.begun else ():
            yield from zip(fragment.parameters, fragment.outer, strict=True)

    def state(self) -> dict[str, Any] | None:
        if not self.begun:
            return None
        return {
            "steps": self._steps,
            "total": self.windows,
            "before": self._before,
            "fragments": [fragment.state() for fragment in self._fragments],
            "outer": None if self._outer is None else self._outer.state_dict(),
        }

    def restore(self, state: dict[str, Any] | None) -> None:
        if state is None:
            return
        self.begun = True
        self._steps, self.windows, self._before = state["steps"], state["total"], state["before"]
        for fragment, found in zip(self._fragments, state["fragments"], strict=True):
            fragment.restore(found)
        if self._outer is not None:
            self._outer.load_state_dict(state["outer"])

"""Counts training steps from the order in which optimizers step. No I/O.

Optimizers that take turns, as in a GAN, share a step: the next one begins when any of them steps
again. Those that follow one another, as in cross-validation, do not. A new optimizer's first step
may be either, so it is counted only once that is known. The count never decreases.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

MARK: Final = "mark_step"
"""The key of a step that the script has marked."""


class StepTally:
    """The steps of one process. A *round* lasts until one of its optimizers steps again."""

    def __init__(self) -> None:
        self.steps = self.rounds = 0
        self._round: list[Hashable] = []
        self._positions: dict[Hashable, int] = {}  # in the round
        self._partners: dict[Hashable, frozenset[Hashable]] = {}  # for each optimizer seen
        self._newcomers: set[Hashable] = set()  # of the round: new, and with gradients of their own
        self._doubted: Hashable | None = None  # counted as finished after a single step
        self._sums: Hashable = None

    @property
    def opener(self) -> Hashable | None:
        """The optimizer that has begun the current round."""
        return self._round[0] if self._round else None

    def begins_round(self, key: Hashable) -> bool:
        """Return whether a step of this optimizer would begin the next round."""
        return key in self._positions or not self._round

    def add_step(self, key: Hashable, sums: Hashable) -> None:
        """Count an optimizer's step. ``sums`` is a value that changes with every sum."""
        if self.begins_round(key):
            if self._round:
                self._close_round(key)
            self.steps, self.rounds = self.steps + 1, self.rounds + 1
        if key not in self._partners and sums != self._sums:
            self._newcomers.add(key)
        self._partners.setdefault(key, frozenset())
        self._positions[key] = len(self._round)
        self._round.append(key)
        self._sums = sums

    def end_round(self) -> None:
        """Close the current round, whose first optimizer will not step again."""
        self.steps += self._count_newcomers(self._round[1:])
        self._clear_round()

    def _close_round(self, repeated: Hashable) -> None:
        position = self._positions[repeated]
        earlier, together = self._round[:position], frozenset(self._round)
        if earlier and MARK not in self._partners and self._partners[repeated].isdisjoint(earlier):
            # The earlier optimizers have missed their turn, so this one has taken their place.
            self.steps += 1 + self._count_newcomers(earlier[1:])
            self._doubted = earlier[0] if earlier[0] in self._newcomers else None
            together = together.difference(earlier)
        elif len(together) > 1 and self._doubted in together:  # it only takes fewer turns
            self.steps, self._doubted = self.steps - 1, None
        if len(together) > 1:
            self._partners.update(dict.fromkeys(together, together))
        self._clear_round()

    def _count_newcomers(self, keys: list[Hashable]) -> int:
        """Return how many of these optimizers have taken their only step on their own."""
        return 0 if MARK in self._partners else len(self._newcomers.intersection(keys))

    def _clear_round(self) -> None:
        self._round, self._positions, self._newcomers = [], {}, set()

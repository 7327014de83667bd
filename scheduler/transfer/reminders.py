"""Decides when a server tells ranks which rounds wait for them (F3). No I/O.

During a backward pass each rank sends its newest gradient first. Ranks that are not in step then
fill their windows with different slices, and no sum completes.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

R = TypeVar("R")


class Reminders(Generic[R]):
    """Follows the open rounds of one group of ranks.

    ``lacks(round, rank)`` returns whether a round still waits for that rank's push.
    """

    def __init__(self, lacks: Callable[[R, int], bool]) -> None:
        self._lacks = lacks
        self._open: OrderedDict[R, None] = OrderedDict()  # oldest first
        self._unannounced: dict[R, None] = {}

    @property
    def oldest(self) -> R | None:
        """The round that will complete next if the ranks push in the same order."""
        return next(iter(self._open), None)

    def record_push(self, round_: R, rank: int) -> Iterable[R]:
        """Return the rounds to announce: each open one once, if ``rank`` has skipped any."""
        due: Iterable[R] = ()
        if round_ not in self._open:
            if self._open and self._lacks(next(reversed(self._open)), rank):
                due, self._unannounced = self._unannounced, {}
            self._open[round_] = self._unannounced[round_] = None
        if self._lacks(next(iter(self._open)), rank):  # the others' windows cannot advance
            due, self._unannounced = [*due, *self._unannounced], {}
        return due

    def remove_round(self, round_: R) -> None:
        """Forget a round that is complete."""
        self._open.pop(round_, None)
        self._unannounced.pop(round_, None)

"""Decides when a server tells ranks which rounds wait for them (F3). No I/O.

During a backward pass each rank sends its newest gradient first. Ranks that are not in step then
fill their windows with different slices, and no sum completes.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container, Iterable


class Reminders[R]:
    """Follows the open rounds of one group of ranks.

    Attributes:
        oldest: The round that will complete next if the ranks push in the same order.
    """

    def __init__(self) -> None:
        self.oldest: R | None = None
        self._open: OrderedDict[R, Container[int]] = OrderedDict()  # oldest first
        self._unannounced: dict[R, None] = {}

    def record_push(
        self, round_: R, pushed: Container[int], rank: int, is_absent: bool = False
    ) -> Iterable[R]:
        """Return the rounds to announce: each open one once, if ``rank`` has skipped any.

        ``pushed`` has the ranks that have pushed to the round, and the caller keeps it up to date.
        ABSENT takes no room in a window, so it may run ahead of the other pushes.
        """
        rounds = self._open
        due: Iterable[R] = ()
        is_blocking = self.oldest is not None and rank not in rounds[self.oldest]
        if round_ not in rounds and (is_blocking or not is_absent):
            if not rounds:
                self.oldest = round_
            elif rank not in rounds[next(reversed(rounds))]:
                due, self._unannounced = self._unannounced, {}
            rounds[round_], self._unannounced[round_] = pushed, None
        if is_blocking:  # the windows of the other ranks cannot advance
            due, self._unannounced = [*due, *self._unannounced], {}
        return due

    def remove_round(self, round_: R) -> None:
        """Forget a round that is complete."""
        self._open.pop(round_, None)
        self._unannounced.pop(round_, None)
        self.oldest = next(iter(self._open), None)

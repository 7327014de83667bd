"""The window of unanswered pushes (F7): each sum that arrives releases the next push. No I/O.

This one rule keeps the ranks in step and bounds the queues in both directions, without a message.
It never blocks progress: while its oldest push is overdue, only credit limits a sender.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from typing import Final

from gradsum.scheduler.transfer.batching import BATCH_SECONDS

DEPTH: Final = 2
"""Batches in a window: one on its way to the servers, and one on its way back. With only one, a
rate that was measured under the window would confirm the window, and never rise."""
OVERDUE: Final = 0.25  # seconds, beyond the time that the link needs for a window


def compute_window(slice_bytes: float, servers: int, rate: float, delay: float) -> float:
    """Return the bytes that a sender keeps unanswered, over all servers.

    Args:
        slice_bytes: The size of a slice on the link.
        servers: The number of servers that have slices.
        rate: The link's rate in bytes/s.
        delay: Seconds that the distance and waits for the GIL add to each sum. Waiting for other
            ranks is not included, so a late rank does not enlarge the window.
    """
    return DEPTH * (max(slice_bytes * servers, rate * BATCH_SECONDS) + rate * delay)


class Unanswered:
    """The pushes to one server whose sums have not arrived.

    Attributes:
        nbytes: Their size on the link.
        since: When the oldest of them became the oldest. Sums that overtake it do not count, so
            they cannot hide that it is overdue.
    """

    __slots__ = ("_pushes", "nbytes", "since")

    def __init__(self) -> None:
        self._pushes: OrderedDict[tuple[int, int], tuple[int, int]] = OrderedDict()
        self.nbytes = 0
        self.since = math.inf

    def add(self, name: tuple[int, int], priority: int, nbytes: int, now: float) -> None:
        """Count a push. ``name`` is its key and slice, and a repeated push counts once."""
        if not self._pushes:
            self.since = now
        if name not in self._pushes:
            self._pushes[name] = priority, nbytes
            self.nbytes += nbytes

    def resize(self, name: tuple[int, int], nbytes: int) -> None:
        """Correct the size of a push that was estimated."""
        if name in self._pushes:
            priority, estimate = self._pushes[name]
            self._pushes[name] = priority, nbytes
            self.nbytes += nbytes - estimate

    def remove(self, name: tuple[int, int], now: float) -> None:
        """Stop counting a push, since its sum has arrived."""
        pushes = self._pushes
        if name in pushes:
            if next(iter(pushes)) == name:
                self.since = now if len(pushes) > 1 else math.inf
            _, nbytes = pushes.pop(name)
            self.nbytes -= nbytes

    def exceeds(self, limit: float) -> bool:
        """Return whether these pushes have reached ``limit`` bytes, and are at least DEPTH.

        With fewer, the link of a server with a small share would carry one direction at a time.
        """
        return self.nbytes >= limit and len(self._pushes) >= DEPTH

    def yields_to(self, priority: int) -> bool:
        """Return whether ``priority`` is more urgent than all of these pushes."""
        # For speed, the newest come first: in a backward pass they are the most urgent.
        for other, _ in reversed(self._pushes.values()):
            if other <= priority:
                return False
        return True

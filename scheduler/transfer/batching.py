"""Decides for how long a process may collect messages before it handles them. No I/O.

A turn of the event loop costs more than a frame does, and on a worker it takes the GIL from the
training thread. In the middle of a large tensor nothing waits for a single slice, so a turn can
handle several. The waits grow gradually, so that the bytes in flight can follow, and shrink to zero
toward the tensor's end. A frame with a higher priority ends a wait at once.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from gradsum.proto.data import Header

WORKER_SECONDS: Final = 0.008
SERVER_SECONDS: Final = 0.004
"""The longest waits. A server's wait delays all later sums, and a worker's delays none."""
MIXED_SECONDS: Final = 0.002
"""The longest wait while priorities differ. Senders keep several waits' worth of bytes in flight,
which an urgent slice cannot overtake."""
MIXED_MEMORY: Final = 60.0  # seconds for which that limit stays after the last change of priority
CONTENDED_FACTOR: Final = 3  # on the longest wait, while the trainer is busy and waits for no sum
CONTENDED_TURNS: Final = 32  # for which it counts as busy after it has held the GIL
GIL_TAKEN: Final = 1e-5  # seconds of waiting for the GIL which show that another thread had it
CREDIT_SHARE: Final = 0.5  # of the senders' credit that may be used up during a wait


class Batch(NamedTuple):
    """Messages may wait until the time ``end``, except frames that are ahead of ``priority``."""

    end: float = 0.0
    priority: int = 0


NO_BATCH: Final = Batch()


class Batcher:
    """Follows the pace at which the slices of the current round arrive.

    Attributes:
        mixed_at: When a frame's priority last differed from that of the frame before it.
    """

    def __init__(self, longest: float) -> None:
        self.mixed_at = -math.inf
        self._turns = self._contended_turns = 0  # since the last report
        self._contended_for = 0  # further turns
        self._longest = longest
        self._round = (-1, -1)
        self._since = 0.0
        self._first_slice = self._first_bytes = 0

    def record_turn(self, gil_wait: float, is_awaited: bool) -> None:
        """Record a turn's wait for the GIL, and whether a training thread is blocked on a sum."""
        self._turns += 1
        if is_awaited:
            self._contended_for = 0
        elif gil_wait > GIL_TAKEN:
            self._contended_turns += 1
            self._contended_for = CONTENDED_TURNS
        elif self._contended_for:
            self._contended_for -= 1

    def report_contention(self) -> float:
        """Return the fraction of turns since the last report that a busy trainer has delayed.

        Return 0 while there are too few.
        """
        if self._turns < CONTENDED_TURNS:
            return 0.0
        fraction = self._contended_turns / self._turns
        self._turns = self._contended_turns = 0
        return fraction

    def plan(self, last: Header, slices: int, received: int, credit: int, now: float) -> Batch:
        """Return the batch that follows a turn in which frames have arrived.

        Args:
            last: The header of the latest frame.
            slices: The number of slices in its unit.
            received: The bytes that have arrived so far.
            credit: The bytes that all senders together may have in flight.
            now: The current time.
        """
        if (last.key, last.version) != self._round:
            self._round, self._since = (last.key, last.version), now
            self._first_slice, self._first_bytes = last.slice, received
        if last.slice <= self._first_slice:
            return NO_BATCH
        elapsed = now - self._since
        remaining = elapsed * (slices - 1 - last.slice) / (last.slice - self._first_slice)
        allowed = elapsed * CREDIT_SHARE * credit / (received - self._first_bytes)
        longest = MIXED_SECONDS if now < self.mixed_at + MIXED_MEMORY else self._longest
        if self._contended_for:
            longest *= CONTENDED_FACTOR
        return Batch(now + min(longest, elapsed / 2, remaining / 2, allowed), last.priority)

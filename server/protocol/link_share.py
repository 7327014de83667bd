"""LinkShare: servers of several jobs on one machine share its link by weight. No I/O.

- Each has a clock that advances by the bytes that it receives and sends, divided by the weight of
  its job. Whoever is too far ahead of the slowest clock keeps its sums back. That also delays the
  next pushes of its workers, so both directions of the link are shared.
- Only clocks that have moved lately count. So a job that computes, is idle or stalls costs the
  others nothing, and nobody saves up time.
- The clocks lie in memory that all of these servers map. Each writes only its own.
"""

from __future__ import annotations

from typing import Final

MAX_LEAD_BYTES: Final = 256 << 10
MAX_LEAD_SECONDS: Final = 0.01
"""Bytes by which a server may be ahead, or seconds of its link if that is more. With less, the link
is idle while the slowest server waits for pushes."""
IDLE_TIMEOUT: Final = 0.05  # s after which a clock that has not moved does not count
RETRY: Final = 0.001  # s until a server that waits looks again


class LinkShare:
    """``clocks``: two numbers for each server, its clock and when that last moved; ``index``: that
    of this server."""

    def __init__(self, clocks: memoryview[float], index: int) -> None:
        self._clocks = clocks
        self._offset = 2 * index
        self._local_ranks: set[int] = set()  # workers on this machine, which do not use the link
        self.weight = 1.0
        clocks[self._offset + 1] = 0.0

    def _active_clocks(self, now: float) -> list[float]:
        """The clocks of others that have moved lately."""
        clocks, since = self._clocks, now - IDLE_TIMEOUT
        offsets = range(0, len(clocks), 2)
        return [clocks[at] for at in offsets if at != self._offset and clocks[at + 1] > since]

    def may_send(self, rate: float, now: float) -> bool:
        """Whether it is this server's turn. rate: that of its link in bytes/s, 0 while unknown."""
        busy = self._active_clocks(now)
        return not busy or self._clocks[self._offset] - min(busy) <= max(
            MAX_LEAD_BYTES, rate * MAX_LEAD_SECONDS
        )

    def open(self, rank: int, *, here: bool) -> None:
        """A worker has a connection. here: it shares memory with this server."""
        (self._local_ranks.add if here else self._local_ranks.discard)(rank)

    def charge(self, rank: int, nbytes: int, now: float) -> None:
        """Count bytes from or to a worker."""
        if rank in self._local_ranks:
            return
        clocks, offset = self._clocks, self._offset
        if clocks[offset + 1] <= now - IDLE_TIMEOUT:  # after a pause it goes on beside the slowest
            busy = self._active_clocks(now)
            clocks[offset] = max(clocks[offset], min(busy)) if busy else max(clocks[::2])
        clocks[offset] += nbytes / self.weight
        clocks[offset + 1] = now

"""Weighted fair sharing of a machine's network link among the servers of several jobs. No I/O.

- Each server has a virtual clock that advances by the bytes it transfers, divided by its job's
  weight. A server too far ahead of the slowest clock delays its sums. That also delays its workers'
  next pushes, so both directions are shared.
- Only clocks that advanced recently count. A computing, idle or stalled job therefore neither slows
  the others nor saves up time.
- The clocks are in shared memory, one for each job. The processes of a job advance the same clock,
  so they never delay each other. If two do so at the same moment, one frame goes uncounted.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

MAX_LEAD_BYTES: Final = 256 << 10
MAX_LEAD_SECONDS: Final = 0.01
"""A server may lead by the larger of these two. With a smaller lead, the link would be idle while
the slowest server waits for pushes."""
IDLE_TIMEOUT: Final = 0.05  # seconds without traffic after which a clock is ignored
RETRY: Final = 0.001  # seconds until a paused server checks again


class LinkShare:
    """Limits one server to its job's share of the network link.

    Args:
        clocks: Shared array with each server's virtual clock and the time of its last update.
        index: This server's index in the array.
        used: Shared array whose only entry says how many clocks have been used. None: all.
    """

    def __init__(
        self, clocks: memoryview[float], index: int, used: Sequence[int] | None = None
    ) -> None:
        self._clocks = clocks
        self._used = [len(clocks) // 2] if used is None else used
        self._offset = 2 * index
        self._local_ranks: set[int] = set()  # workers on this machine, which do not use the link
        self.weight = 1.0
        clocks[self._offset + 1] = 0.0

    def _active_clocks(self, now: float) -> list[float]:
        """Return the fair-queuing clocks (weighted link usage) of the other recently active
        servers.
        """
        clocks, since = self._clocks, now - IDLE_TIMEOUT
        offsets = range(0, 2 * self._used[0], 2)
        return [clocks[at] for at in offsets if at != self._offset and clocks[at + 1] > since]

    def may_send(self, rate: float, now: float) -> bool:
        """Return whether this server may send without exceeding its job's share of the link.

        ``rate`` is the link's bandwidth in bytes/s, or 0 if unknown.
        """
        busy = self._active_clocks(now)
        return not busy or self._clocks[self._offset] - min(busy) <= max(
            MAX_LEAD_BYTES, rate * MAX_LEAD_SECONDS
        )

    def open(self, rank: int, *, here: bool) -> None:
        """Record whether a worker uses shared memory (``here``), and so uses no link bandwidth."""
        (self._local_ranks.add if here else self._local_ranks.discard)(rank)

    def charge(self, rank: int, nbytes: int, now: float) -> None:
        """Count bytes sent to or received from a worker against this job's share of the link."""
        if rank in self._local_ranks:
            return
        clocks, offset = self._clocks, self._offset
        if clocks[offset + 1] <= now - IDLE_TIMEOUT:  # after idling, catch up with the slowest
            busy = self._active_clocks(now)
            every = clocks[: 2 * self._used[0] : 2]
            clocks[offset] = max(clocks[offset], min(busy)) if busy else max(every)
        clocks[offset] += nbytes / self.weight
        clocks[offset + 1] = now

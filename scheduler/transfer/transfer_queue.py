"""TransferQueue: the queue of all outgoing slices, on workers and on servers.

The highest-priority (lowest-numbered) slice whose destination has credit is sent next, with ties
in FIFO order (ByteScheduler section 4, generalized to many destinations).

- The receiver grants credit in cumulative offsets of the connection (F1). A frame may be sent while
  the bytes sent are below ``hold``. It may exceed ``hold``, so a slice larger than the window can
  be sent.
- A slice of higher priority than everything in flight only has to respect ``limit``.
- About ``bound`` bytes are in flight over all lanes, so that an urgent slice does not wait long.
  They are divided by the bytes that each lane will carry: with equal shares, lanes of servers that
  carry less would finish long before the others. A lane may always have one frame in flight.
- If either end handles messages in long turns, as beside a thread that holds the GIL, its
  acknowledgments come in bursts. The lane may then have several such bursts in flight.
- Offsets include zeros that are not transmitted, since these take memory at the receiver.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator
from heapq import heapify, heappop, heappush
from typing import Final, Generic, TypeVar

from gradsum.proto.limits import MAX_IN_FLIGHT

T = TypeVar("T")

BURSTS_IN_FLIGHT: Final = 3
"""One burst is being sent, one has arrived unnoticed, and one is being acknowledged."""
BURST_DECAY: Final = 0.875  # per turn that brings an acknowledgment


class Lane(Generic[T]):
    """The queued items for one destination, and the credit of its current connection."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.heap: list[tuple[int, int, T]] = []
        self.share = 1.0  # of all bytes, relative to the other lanes
        self.sent = self.seen = self.hold = self.limit = 0
        self.in_flight = 0  # bytes on the link that are not acknowledged
        self.burst = 0.0  # the most bytes that were recently acknowledged at once, less one frame
        self.frames: deque[tuple[int, int, int]] = deque()
        """Of each unacknowledged frame: end offset, priority, bytes on the link."""

    def overtakes(self) -> bool:
        """Return whether the next queued item has a higher priority than all frames in flight."""
        first = self.heap[0][0]
        for _, priority, _ in self.frames:
            if priority <= first:
                return False
        return True


class TransferQueue(Generic[T]):
    """A priority queue of outgoing slices with credit per destination. FIFO unless ``urgent``."""

    def __init__(self, *, urgent: bool = True) -> None:
        self.lanes: dict[int, Lane[T]] = {}
        self.bound: int | None = None
        self.arrived = 0  # bytes that receivers have acknowledged
        self.in_flight = 0  # bytes that they have not
        self.idle = True  # known to have no queued item
        self.is_held = False  # an item waits only for a slower sender (F2)
        self._urgent = urgent
        self._count = 0
        self._acknowledged: dict[Lane[T], int] = {}  # in this turn, after each lane's first frame

    def open(self, number: int, window: int = 0) -> Lane[T]:
        """Create a destination's queue, or reset its credit for a new connection.

        Items are kept.
        """
        lane = self.lanes.setdefault(number, Lane(number))
        self.in_flight -= lane.in_flight
        lane.sent = lane.seen = lane.in_flight = 0
        lane.hold = lane.limit = window
        lane.frames.clear()
        return lane

    def close(self, number: int) -> None:
        """Remove a destination and its queued items."""
        lane = self.lanes.pop(number)
        self.in_flight -= lane.in_flight
        self._acknowledged.pop(lane, None)

    def push(self, number: int, priority: int, item: T) -> None:
        """Queue an item for destination ``number``. Lower ``priority`` values are sent first."""
        self._count += 1
        self.idle = False
        heappush(self.lanes[number].heap, (priority if self._urgent else 0, self._count, item))

    def grant(self, lane: Lane[T], seen: int, hold: int, limit: int) -> None:
        """Apply a receiver's acknowledgment and credit.

        Grants can arrive out of order, since they use both the data and the control connection, so
        only one that acknowledges more bytes may reduce the credit.
        """
        if seen > lane.seen:
            lane.seen, lane.hold, lane.limit = seen, hold, limit
            frames, arrived = lane.frames, 0
            while frames and frames[0][0] <= seen:
                arrived += (nbytes := frames.popleft()[2])
                self._acknowledged[lane] = self._acknowledged.get(lane, -nbytes) + nbytes
            lane.in_flight -= arrived
            self.in_flight -= arrived
            self.arrived += arrived
        elif seen == lane.seen:
            lane.hold, lane.limit = max(hold, lane.hold), max(limit, lane.limit)

    def measure_bursts(self, *, adapt: bool = True) -> Iterable[Lane[T]]:
        """Return the lanes with acknowledgments since the last call, and ``adapt`` their bursts."""
        acknowledged, self._acknowledged = self._acknowledged, {}
        for lane, nbytes in acknowledged.items():
            lane.burst = max(nbytes, BURST_DECAY * lane.burst) if adapt else 0.0
        return acknowledged

    def departures(self) -> Iterator[tuple[Lane[T], int, T]]:
        """Pop and yield (lane, priority, item) in priority order while credit allows.

        The caller must call ``charge`` for each item that it sends before taking the next.
        """
        heads, busy = [], 1e-9
        for lane in self.lanes.values():
            if lane.heap:
                heads.append((lane.heap[0], lane))
            if lane.heap or lane.frames:
                busy += lane.share
        part = math.inf if self.bound is None else self.bound / busy
        heapify(heads)
        blocked = self.is_held = False
        while heads:
            lane = heappop(heads)[1]
            if (
                lane.sent >= lane.limit
                or (
                    lane.frames
                    and lane.in_flight >= max(part * lane.share, BURSTS_IN_FLIGHT * lane.burst)
                )
                or len(lane.frames) >= MAX_IN_FLIGHT
            ):
                blocked = True
                continue
            if lane.sent >= lane.hold and not lane.overtakes():
                blocked = self.is_held = True
                continue
            priority, _, item = heappop(lane.heap)
            yield lane, priority, item
            if lane.heap:
                heappush(heads, (lane.heap[0], lane))
        self.idle = not blocked

    def charge(self, lane: Lane[T], priority: int, nbytes: int, zeros: int = 0) -> None:
        """Deduct a sent frame of ``nbytes`` from its destination's flow control credit.

        ``zeros`` of those bytes are zeros that were omitted from the transmission.
        """
        lane.sent += nbytes
        lane.frames.append((lane.sent, priority, nbytes - zeros))
        lane.in_flight += nbytes - zeros
        self.in_flight += nbytes - zeros

    def describe(self) -> dict[str, int]:
        """Return the counters for heartbeats: bytes in flight, and unused credit."""
        credit = sum(max(lane.hold - lane.sent, 0) for lane in self.lanes.values())
        return {"credit": credit, "in_flight": self.in_flight}

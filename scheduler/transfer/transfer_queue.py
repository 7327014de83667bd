"""TransferQueue: the queue of all outgoing slices, on workers and on servers.

The highest-priority (lowest-numbered) slice whose destination has credit is sent next, with ties
in FIFO order (ByteScheduler section 4, generalized to many destinations).

- The receiver grants credit in cumulative offsets of the connection (F1). A frame may be sent while
  the bytes sent are below ``hold``. It may exceed ``hold``, so a slice larger than the window can
  be sent.
- A slice of higher priority than everything in flight only has to respect ``limit``.
- About ``bound`` bytes are unanswered over all lanes (F7). Since the lanes share this window, they
  advance in the order of the slices, and finish together. But a slow lane cannot take all of it,
  and each may always have one push unanswered.
- Frames that get no answer count until they have arrived, toward their lane's share of ``bound``.
- Two kinds of slice pass a full window: one that is more urgent than all unanswered pushes, and
  then those that the receiver has asked for (F3).
- Offsets count payloads before condensing, as the receiver's memory does. All other sizes are
  those on the link.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from heapq import heapify, heappop, heappush
from typing import Final, Generic, TypeVar

from gradsum.proto.limits import MAX_IN_FLIGHT
from gradsum.scheduler.transfer.window import Unanswered

T = TypeVar("T")

LANE_FACTOR: Final = 2  # times its share of the window that one lane may take


class Lane(Generic[T]):
    """The queued items for one destination, and the credit of its current connection."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.heap: list[tuple[int, int, T]] = []
        self.requested: list[tuple[int, int, T]] = []  # a heap of items that are also in ``heap``
        self.share = 1.0  # of all bytes, relative to the other lanes
        self.sent = self.seen = self.hold = self.limit = 0
        self.in_flight = 0  # bytes on the link that are not acknowledged
        self.unanswered = Unanswered()
        self.frames: deque[tuple[int, int, int]] = deque()
        """Of each unacknowledged frame: end offset, priority, bytes on the link."""

    def clear(self) -> None:
        """Drop the queued items, and expect no answer to those that were sent."""
        self.heap.clear()
        self.requested.clear()
        self.unanswered = Unanswered()

    def overtakes(self, first: int) -> bool:
        """Return whether the priority ``first`` is higher than that of all frames in flight."""
        for _, priority, _ in self.frames:
            if priority <= first:
                return False
        return True


class TransferQueue(Generic[T]):
    """A priority queue of outgoing slices with credit per destination. FIFO unless ``urgent``."""

    def __init__(self, *, urgent: bool = True) -> None:
        self.lanes: dict[int, Lane[T]] = {}
        self.bound: float | None = None
        self.arrived = 0  # bytes that receivers have acknowledged
        self.in_flight = 0  # bytes that they have not
        self.idle = True  # known to have no queued item
        self.patience = math.inf  # seconds after which a window that does not advance is ignored
        self.due = math.inf  # when that releases an item, as of the last departures
        self._urgent = urgent
        self._count = 0

    @property
    def unanswered(self) -> int:
        """The bytes of all pushes whose sums have not arrived."""
        return sum([lane.unanswered.nbytes for lane in self.lanes.values()])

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

    def push(self, number: int, priority: int, item: T) -> None:
        """Queue an item for destination ``number``. Lower ``priority`` values are sent first."""
        self._count += 1
        self.idle = False
        heappush(self.lanes[number].heap, (priority if self._urgent else 0, self._count, item))

    def expedite(self, number: int, priority: int, item: T) -> None:
        """Let a queued item pass the window. It departs a second time in its own turn."""
        self._count += 1
        self.idle = False
        entry = priority if self._urgent else 0, self._count, item
        heappush(self.lanes[number].requested, entry)

    def grant(self, lane: Lane[T], seen: int, hold: int, limit: int) -> None:
        """Apply a receiver's acknowledgment and credit.

        Grants can arrive out of order, since they use both the data and the control connection, so
        only one that acknowledges more bytes may reduce the credit.
        """
        if seen > lane.seen:
            lane.seen, lane.hold, lane.limit = seen, hold, limit
            frames, arrived = lane.frames, 0
            while frames and frames[0][0] <= seen:
                arrived += frames.popleft()[2]
            lane.in_flight -= arrived
            self.in_flight -= arrived
            self.arrived += arrived
        elif seen == lane.seen:
            lane.hold, lane.limit = max(hold, lane.hold), max(limit, lane.limit)

    def departures(self, now: float = 0.0) -> Iterator[tuple[Lane[T], int, T]]:
        """Pop and yield (lane, priority, item) in priority order while credit and windows allow.

        The caller must call ``charge`` for each item that it sends before taking the next.
        """
        room = bound = math.inf if self.bound is None else self.bound
        heads, busy, patience = [], 1e-9, self.patience
        for lane in self.lanes.values():
            if lane.heap:
                heads.append((lane.heap[0], lane))
            if lane.heap or lane.frames:
                busy += lane.share
            if now < lane.unanswered.since + patience:
                room -= lane.unanswered.nbytes
        heapify(heads)
        blocked, self.due = False, math.inf
        while heads:
            lane = heappop(heads)[1]
            source, unanswered, part = lane.heap, lane.unanswered, bound / busy * lane.share
            nbytes, deadline = unanswered.nbytes, unanswered.since + patience
            if lane.sent >= lane.limit or len(lane.frames) >= MAX_IN_FLIGHT:
                blocked = True
                continue
            if lane.requested:
                if not unanswered.yields_to(source[0][0]):
                    source = lane.requested
            elif not nbytes:
                if lane.frames and lane.in_flight >= part:
                    blocked = True
                    continue
            elif now < deadline and (room <= 0 or unanswered.exceeds(LANE_FACTOR * part)):
                if not unanswered.yields_to(source[0][0]):
                    blocked, self.due = True, min(self.due, deadline)
                    continue
            if lane.sent >= lane.hold and not lane.overtakes(source[0][0]):
                blocked = True
                continue
            priority, _, item = heappop(source)
            if lane.heap:
                heappush(heads, (lane.heap[0], lane))
            else:
                lane.requested.clear()
            yield lane, priority, item
            room -= unanswered.nbytes - nbytes
        self.idle = not blocked

    def charge(self, lane: Lane[T], priority: int, nbytes: int, saved: int = 0) -> None:
        """Deduct a sent frame of ``nbytes`` from its destination's flow control credit.

        Condensing keeps ``saved`` of those bytes off the link.
        """
        lane.sent += nbytes
        lane.frames.append((lane.sent, priority, nbytes - saved))
        lane.in_flight += nbytes - saved
        self.in_flight += nbytes - saved

    def correct_charge(self, number: int, index: int, name: tuple[int, int], nbytes: int) -> None:
        """Replace the estimated size on the link of a push of the slice ``name``."""
        lane = self.lanes[number]
        lane.unanswered.resize(name, nbytes)
        end, priority, estimate = lane.frames[index]
        lane.frames[index] = end, priority, nbytes
        lane.in_flight += nbytes - estimate
        self.in_flight += nbytes - estimate

    def describe(self) -> dict[str, int]:
        """Return the counters for heartbeats: bytes in flight, and unused credit."""
        credit = sum(max(lane.hold - lane.sent, 0) for lane in self.lanes.values())
        return {"credit": credit, "in_flight": self.in_flight}

"""ByteScheduler's queue: send the most urgent slice while the window has room.

    while unanswered bytes < window:      # the paper calls the window "credit"
        send the most urgent slice        # TransferQueue.departures
    when its sum arrives, subtract its bytes

A small window lets an urgent slice overtake, and a large one keeps the link busy. The lowest number
is the most urgent priority, and ties leave in the order of their arrival.

The paper (section 4) has one destination. Here each has a lane, and all lanes share the window, so
that they advance in the order of the slices and finish together. Each receiver also grants credit,
which protects its memory. ``Lane.find_block`` has every reason for which a slice waits, and every
exception. Servers send their sums through the same queue.

Credit counts payloads before condensing, as the receiver's memory does. All other sizes are those
on the link.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from enum import Enum, auto
from heapq import heapify, heappop, heappush
from typing import Final

from gradsum.proto.limits import MAX_IN_FLIGHT
from gradsum.scheduler.transfer.window import Unanswered

LANE_FACTOR: Final = 2  # times its share of the window that one lane may take


class Blocked(Enum):
    """The reasons for which the next item of a lane must wait, in the order of their checks."""

    NO_CREDIT = auto()
    """The receiver has no room for another frame (F1). Nothing passes, until its next grant."""

    SHARE_IN_FLIGHT = auto()
    """Frames that get no answer, such as sums, fill the lane's share of the window. More of them
    would only queue in the socket, where an urgent slice cannot overtake them."""

    WINDOW_FULL = auto()
    """Too many pushes are unanswered (F7), in all lanes together or in this one. The next sum
    makes room. This is ByteScheduler's rule, which keeps the order open to change."""

    AHEAD_OF_OTHERS = auto()
    """The receiver holds this sender back until slower ones have caught up (F2)."""


class Lane[T]:
    """The queued items for one destination, and the credit of its current connection."""

    def __init__(self, number: int) -> None:
        self.number = number
        # Entries are plain tuples for speed, since a named tuple would cost a Python call.
        self.heap: list[tuple[int, int, T]] = []  # priority, order of arrival, item
        self.requested: list[tuple[int, int, T]] = []  # a heap of items that are also in ``heap``
        self.share = 1.0  # of all bytes, relative to the other lanes
        # These four are byte offsets in the current connection (F1). A frame may begin below a
        # limit and end above it, so that even a slice that is larger than the credit can be sent.
        self.sent = 0
        self.seen = 0  # what the receiver has acknowledged
        self.credit_limit = 0  # what the receiver has room for; ``limit`` in a grant
        self.skew_limit = 0  # how far it lets this sender lead the others; ``hold`` in a grant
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

    def find_block(
        self, priority: int, part: float, room: float, is_overdue: bool
    ) -> Blocked | None:
        """Return why an item of this priority must wait, or None if it may be sent.

        Args:
            priority: That of the lane's next item.
            part: The bytes of the window that are this lane's share.
            room: The bytes of the window that no lane has taken.
            is_overdue: Whether the oldest unanswered push has waited too long.
        """
        # No exception applies to credit, since the receiver would have no memory for the frame.
        if self.sent >= self.credit_limit or len(self.frames) >= MAX_IN_FLIGHT:
            return Blocked.NO_CREDIT

        unanswered = self.unanswered
        if self.requested:
            # Other ranks wait for an item that the receiver has asked for (F3). The sums that
            # would make room in the window can depend on it, so it passes.
            pass
        elif not unanswered.nbytes:
            # Each lane may have one push unanswered, however full the window is. Frames that get
            # no answer, such as sums, count toward the lane's share until they have arrived.
            if self.frames and self.in_flight >= part:
                return Blocked.SHARE_IN_FLIGHT
        elif is_overdue:
            # The sum of the oldest push may be waiting for one of the queued items, so they pass.
            pass
        elif room <= 0 or unanswered.exceeds(LANE_FACTOR * part):
            # The window is full, or this lane is slow and must not take all of it. A slice that is
            # more urgent than all unanswered ones still passes, rather than wait for their sums.
            if not unanswered.yields_to(priority):
                return Blocked.WINDOW_FULL

        # A sender that leads the others waits, unless its item is more urgent than all in flight.
        if self.sent >= self.skew_limit and not self.overtakes(priority):
            return Blocked.AHEAD_OF_OTHERS
        return None


class TransferQueue[T]:
    """A priority queue of outgoing slices with credit per destination. FIFO unless ``urgent``."""

    def __init__(self, *, urgent: bool = True) -> None:
        self.lanes: dict[int, Lane[T]] = {}
        self.window: float | None = None  # bytes that may be unanswered, over all lanes (F7)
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
        # For speed this is a list, since Python resumes a generator once for each lane.
        return sum([lane.unanswered.nbytes for lane in self.lanes.values()])

    def open(self, number: int, credit: int = 0) -> Lane[T]:
        """Create a destination's queue, or reset its credit for a new connection.

        Items are kept.
        """
        lane = self.lanes.setdefault(number, Lane(number))
        self.in_flight -= lane.in_flight
        lane.sent = 0
        lane.seen = 0
        lane.in_flight = 0
        lane.credit_limit = credit
        lane.skew_limit = credit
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

    def grant(self, lane: Lane[T], seen: int, skew_limit: int, credit_limit: int) -> None:
        """Apply a receiver's acknowledgment and credit.

        Grants can arrive out of order, since they use both the data and the control connection, so
        only one that acknowledges more bytes may reduce the credit.
        """
        if seen > lane.seen:
            lane.seen = seen
            lane.skew_limit = skew_limit
            lane.credit_limit = credit_limit
            frames = lane.frames
            arrived = 0
            while frames:
                end, _, nbytes = frames[0]
                if end > seen:
                    break
                frames.popleft()
                arrived += nbytes
            lane.in_flight -= arrived
            self.in_flight -= arrived
            self.arrived += arrived
        elif seen == lane.seen:
            lane.skew_limit = max(skew_limit, lane.skew_limit)
            lane.credit_limit = max(credit_limit, lane.credit_limit)

    def departures(self, now: float = 0.0) -> Iterator[tuple[Lane[T], int, T]]:
        """Pop and yield (lane, priority, item) in priority order while window and credit allow.

        The first items of all lanes compete by priority. A lane whose item is ``Blocked`` leaves
        the competition for this call, so that it does not hold up the other lanes.

        The caller must call ``charge`` for each item that it sends before taking the next.
        """
        window = math.inf if self.window is None else self.window
        room = window
        busy_shares = 1e-9  # of the lanes that have work, which divide the window among them
        heads = []
        for lane in self.lanes.values():
            if lane.heap:
                heads.append((lane.heap[0], lane))
            if lane.heap or lane.frames:
                busy_shares += lane.share
            if now < lane.unanswered.since + self.patience:  # overdue pushes take no room
                room -= lane.unanswered.nbytes
        heapify(heads)

        is_drained = True
        self.due = math.inf
        while heads:
            _, lane = heappop(heads)  # the lane with the most urgent item
            unanswered = lane.unanswered
            source = lane.heap
            priority, _, _ = source[0]
            # A requested item comes first, unless another is more urgent than all unanswered ones.
            if lane.requested and not unanswered.yields_to(priority):
                source = lane.requested
                priority, _, _ = source[0]

            deadline = unanswered.since + self.patience
            part = window / busy_shares * lane.share
            block = lane.find_block(priority, part, room, now >= deadline)
            if block is not None:
                is_drained = False
                if block is Blocked.WINDOW_FULL:  # a message ends each of the other waits
                    self.due = min(self.due, deadline)
                continue

            _, _, item = heappop(source)
            if lane.heap:
                heappush(heads, (lane.heap[0], lane))
            else:
                lane.requested.clear()
            before = unanswered.nbytes
            yield lane, priority, item
            room -= unanswered.nbytes - before  # the caller has added it, if it awaits a sum
        self.idle = is_drained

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
        credit = sum(max(lane.skew_limit - lane.sent, 0) for lane in self.lanes.values())
        return {"credit": credit, "in_flight": self.in_flight}

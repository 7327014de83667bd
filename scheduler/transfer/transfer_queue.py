"""TransferQueue: the queue of all outgoing slices, on workers and on servers.

The most urgent slice whose destination has credit is sent next. Lower numbers are more urgent; ties
go by arrival (ByteScheduler section 4, generalised to many destinations).

- The receiver grants credit in absolute offsets of the connection (F1). A frame may be sent while
  the bytes sent are below ``hold``. It may exceed ``hold``, so a slice larger than the window can
  be sent.
- A slice more urgent than everything in flight only has to respect ``limit`` (F1).
- A lane without progress for STALLED seconds, because frames or grants were lost, sends one frame
  beyond its credit; otherwise it would wait forever (F3). See ``overdue``.
- About ``bound`` bytes are in flight over all lanes, so that an urgent slice does not wait long.
  They are divided by the bytes that each lane will carry: with equal parts, lanes of servers that
  carry less would finish long before the others. A lane may always have one frame in flight, and as
  much as its receiver may hold back before it reports it.
- An item that is no longer needed when its turn comes is dropped and never counted.
- Offsets count every byte handed to the connection, lost or not, and the zeros that did not travel:
  these take room where the frame arrives. A new generation starts at 0.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Final, Generic, NamedTuple, TypeVar

from gradsum.scheduler.transfer.credit import FRAME_COST
from gradsum.scheduler.transfer.lane import PATIENCE, STALLED, Lane

T = TypeVar("T")


AT_ONCE: Final = 8 << 20  # bytes of payloads that are packed before others have their turn


class Departure(NamedTuple, Generic[T]):
    """A frame to send now, with the numbers that its header carries. packed: its payload without
    zeros, if that is to be sent."""

    lane: int
    item: T
    offset: int
    seq: int
    generation: int
    packed: bytes | None = None


class TransferQueue(Generic[T]):
    """The slices for all destinations, by urgency and credit."""

    __slots__ = (
        "_count",
        "_lanes",
        "_pack",
        "_quiet",
        "_urgent",
        "_wanted",
        "arrived",
        "bound",
        "expected",
        "more",
        "under_way",
    )

    def __init__(
        self,
        wanted: Callable[[int, T], bool],
        quiet: int = 0,
        *,
        urgent: bool = True,
        pack: Callable[[int, T], bytes | None] = lambda *_: None,
    ) -> None:
        """wanted(lane, item): whether an item is still needed when its turn comes. quiet: receivers
        report arrivals when these fill 1/quiet of their window; 0: every frame. urgent: False
        ignores urgency, so that items leave in the order of arrival. pack(lane, item): the payload
        of an item that leaves without its zeros, or None."""
        self._wanted = wanted
        self._quiet = quiet
        self._urgent = urgent
        self._pack = pack
        self._lanes: dict[int, Lane[T]] = {}
        self._count = 0
        self.bound: int | None = None
        self.expected = STALLED
        """Seconds after which bytes in flight have arrived and been reported, or are lost."""
        self.arrived = 0
        """Bytes that receivers have reported as arrived."""
        self.under_way = 0
        """Bytes on the current connections that no receiver has reported as arrived."""
        self.more = False
        """Whether ``leave`` has stopped although more could be sent: call it again soon."""

    def open(self, lane: int, generation: int, window: int) -> None:
        """A connection to ``lane`` exists. Queued items stay; what was in flight is gone."""
        known = self._lanes.get(lane)
        if known is None:
            self._lanes[lane] = Lane(generation, window)
        else:
            self.under_way -= known.under_way
            known.restart(generation, window)

    def expect(self, lane: int) -> None:
        """Allow items to queue for ``lane``; they are sent when it is open."""
        self._lanes.setdefault(lane, Lane(0, 0))

    def close(self, lane: int) -> None:
        """Remove ``lane`` and its queued items."""
        found = self._lanes.pop(lane, None)
        if found is not None:
            self.under_way -= found.under_way

    def limit(self, lanes: int) -> None:
        """Remove all lanes from this number on."""
        for lane in [lane for lane in self._lanes if lane >= lanes]:
            self.close(lane)

    def share(self, lane: int, part: float) -> None:
        """Set how much a lane carries of all bytes, relative to the others."""
        self._lanes[lane].share = part

    def push(self, lane: int, priority: int, nbytes: int, item: T) -> None:
        """Queue an item of ``nbytes`` for an open lane."""
        self._count += 1
        urgency = priority if self._urgent else 0
        heapq.heappush(self._lanes[lane].heap, (urgency, self._count, nbytes, item))

    def grant(self, lane: int, generation: int, seen: int, hold: int, limit: int) -> None:
        """The receiver has seen ``seen`` bytes and grants credit up to ``hold`` and ``limit``.

        Grants of an older generation, or older than the latest one, are ignored. ``hold`` may
        shrink at any time; ``limit`` only with progress, when the window has changed.
        """
        found = self._lanes.get(lane)
        if found is None or found.generation != generation or seen < found.seen:
            return
        if seen == found.seen and limit < found.limit and hold <= found.hold:
            return
        found.limit = limit if seen > found.seen else max(limit, found.limit)
        found.seen = seen
        found.hold = min(hold, found.limit)
        while found.inflight and found.inflight[0][0] <= seen:
            self._arrive(found)

    def received(self, lane: int, seq: int) -> None:
        """The receiver has frame ``seq`` of this connection, and all before it."""
        found = self._lanes[lane]
        while found.inflight and found.inflight[0][2] <= seq:
            self._arrive(found)

    def _arrive(self, lane: Lane[T]) -> None:
        travelled = lane.arrive()
        self.arrived += travelled
        self.under_way -= travelled

    def leave(self, most: int | None = None) -> list[Departure[T]]:
        """The items that may be sent now, the most urgent first; ``most`` of them. Where many have
        to be packed, it stops after some of them."""
        self.more, packed = False, 0
        heads = [
            (lane.heap[0], number, lane)
            for number, lane in self._lanes.items()
            if lane.heap and self._tidy(number, lane)
        ]
        if not heads:
            return []
        part = self._part()
        heads = [head for head in heads if self._free(head[2], part)]
        heapq.heapify(heads)
        departures: list[Departure[T]] = []
        while heads and len(departures) != most:
            if packed >= AT_ONCE:
                self.more = True
                break
            _, number, lane = heads[0]
            before = lane.sent
            departures.append(self._leave(number, lane))
            if departures[-1].packed is not None:
                packed += lane.sent - before
            if lane.heap and self._tidy(number, lane) and self._free(lane, part):
                heapq.heapreplace(heads, (lane.heap[0], number, lane))
            else:
                heapq.heappop(heads)
        return departures

    def _free(self, lane: Lane[T], part: float) -> bool:
        """Whether a lane's first item may be sent: its receiver has granted it, and ``bound``
        allows it."""
        if lane.under_way >= part * lane.share:
            least = (lane.limit - lane.seen) / self._quiet if self._quiet else 1
            if lane.under_way >= least:
                return False
        return lane.ready()

    def _part(self) -> float:
        """Bytes that a lane may have in flight per unit of its share."""
        if self.bound is None:
            return float("inf")
        busy = 0.0
        for lane in self._lanes.values():
            if lane.heap or lane.inflight:
                busy += lane.share
        return self.bound / max(busy, 1e-9)

    def overdue(self, now: float) -> list[Departure[T]]:
        """One item beyond the credit of each stalled lane; call this at least at each heartbeat."""
        departures = []
        for number, lane in self._lanes.items():
            self._tidy(number, lane)
            if lane.stalled(now, self.expected):
                if not lane.ready():
                    lane.patience = min(2 * lane.patience, PATIENCE)
                departures.append(self._leave(number, lane))
        return departures

    def next_deadline(self) -> float:
        """When ``overdue`` is due for lanes with credit; for others each heartbeat is enough."""
        due = 0.0 if self.more else float("inf")
        for lane in self._lanes.values():
            if lane.heap and lane.ready():
                due = min(due, lane.since + self.expected)
        return due

    def _tidy(self, number: int, lane: Lane[T]) -> bool:
        """Drop first items that are not needed any more. Returns whether others are left."""
        while lane.heap and not self._wanted(number, lane.heap[0][3]):
            heapq.heappop(lane.heap)
        return bool(lane.heap)

    def _leave(self, number: int, lane: Lane[T]) -> Departure[T]:
        priority, _, nbytes, item = heapq.heappop(lane.heap)
        packed = self._pack(number, item)
        zeros = 0 if packed is None else nbytes - FRAME_COST - len(packed)
        lane.depart(priority, nbytes, zeros)
        self.under_way += nbytes - zeros
        return Departure(number, item, lane.sent, lane.seq, lane.generation, packed)

    def __contains__(self, lane: int) -> bool:
        return lane in self._lanes

    def generation(self, lane: int) -> int:
        """Generation of the connection to ``lane``, 0 before the first."""
        return self._lanes[lane].generation

    def in_flight(self, lane: int, seq: int) -> bool:
        """Whether the receiver has reported neither frame ``seq`` of this connection nor a later
        one."""
        inflight = self._lanes[lane].inflight
        return bool(inflight) and inflight[0][2] <= seq

    def seen(self, lane: int) -> int:
        """Bytes of this connection that the receiver has reported as arrived."""
        return self._lanes[lane].seen

    def clear(self) -> None:
        """Drop all queued items; connections and bytes in flight stay."""
        for lane in self._lanes.values():
            lane.heap.clear()

    def describe(self) -> dict[str, int]:
        """The counters for heartbeats: bytes in flight, and those that receivers allow besides."""
        credit = sum(max(lane.hold - lane.sent, 0) for lane in self._lanes.values())
        return {"credit": credit, "in_flight": self.under_way}

    def waiting(self, lane: int) -> int:
        """Number of items queued for a lane."""
        return len(self._lanes[lane].heap) if lane in self._lanes else 0

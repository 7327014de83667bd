"""Flow control of one shard: how much each worker may send (F1, F2). No I/O."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final

from gradsum.proto.peer import Credit
from gradsum.scheduler.transfer.credit import FRAME_COST, Bounds, Grant, Inflow, Skew
from gradsum.scheduler.transfer.slice_size import START
from gradsum.server.protocol.events import Frame
from gradsum.server.protocol.link_share import LinkShare

EXPIRE: Final = 0.030  # s after which held-back workers are checked again (F2)


class Flow:
    """What has arrived from each attached worker, and the grants to send."""

    __slots__ = (
        "_again",
        "_arrivals",
        "_bounds",
        "_heartbeat",
        "_held",
        "_inflows",
        "_link",
        "_next",
        "_skew",
        "_window",
    )

    def __init__(self, bounds: Bounds, heartbeat: float, link: LinkShare | None = None) -> None:
        """heartbeat: seconds between repeated grants; link: is shared with servers of other
        jobs."""
        self._link = link
        self._bounds = bounds
        self._window = bounds.window(START)
        self._skew = Skew(bounds.slack(START))
        self._heartbeat = heartbeat
        self._next = 0.0
        self._again = math.inf  # when a grant is to be repeated, or earlier
        self._arrivals = False
        self._held: set[int] = set()  # workers who are held back, which time alone may end (F2)
        self._inflows: dict[int, Inflow] = {}

    def __contains__(self, rank: int) -> bool:
        return rank in self._inflows

    @property
    def ranks(self) -> tuple[int, ...]:
        """Workers that are attached."""
        return tuple(self._inflows)

    def resize(self, slice_bytes: int, slices: int = 0) -> None:
        """The slice size has changed; windows hold ``slices`` slices (0: as the settings say). A
        smaller window takes effect as bytes arrive."""
        self._window = self._bounds.window(slice_bytes, slices)
        self._skew = Skew(self._bounds.slack(slice_bytes))
        for inflow in self._inflows.values():
            inflow.resize(self._window)

    def attach(self, rank: int, generation: int) -> bool:
        """A connection is bound. True if it is new: it starts level with the slowest (F2)."""
        known = self._inflows.get(rank)
        if known is not None and known.generation == generation:
            return False
        fresh = Inflow(generation, self._window)
        fresh.progress = min((i.progress for i in self._inflows.values()), default=0)
        self._inflows[rank] = fresh
        self._held.discard(rank)
        return True

    def detach(self, rank: int) -> None:
        """The worker is gone."""
        self._inflows.pop(rank, None)
        self._held.discard(rank)

    def arrived(self, frame: Frame, now: float) -> bool:
        """A frame has arrived: its credit returns. False if it belongs to another connection."""
        rank, header = frame.rank, frame.header
        inflow = self._inflows.get(rank)
        if inflow is None or inflow.generation != header.generation:
            return False
        inflow.arrived(header.offset, now, header.offset - header.length - FRAME_COST)
        if inflow.again < self._again:
            self._again = inflow.again
        self._arrivals = True
        if self._link is not None:
            self._link.moved(rank, header.length - frame.zeros, now)
        return True

    def counted(self, rank: int, nbytes: int) -> None:
        """``nbytes`` of a worker were added to rounds: this is its progress (F2)."""
        self._inflows[rank].progress += nbytes

    def grant(self, rank: int, now: float) -> Credit:
        """The current grant of a worker, which is sent."""
        inflow, slowest = self._inflows[rank], self._skew.slowest(self._inflows.values(), now)
        return self._tell(rank, inflow.grant(self._skew.ahead(inflow, slowest, now)), now)

    def _tell(self, rank: int, grant: Grant, now: float) -> Credit:
        inflow = self._inflows[rank]
        inflow.tell(grant, now)
        if grant.hold < grant.limit:
            self._held.add(rank)
        else:
            self._held.discard(rank)
        self._again = min(self._again, inflow.again)
        return Credit(*grant)

    def _news(self, now: float) -> Iterator[tuple[int, Grant]]:
        """The grants that are worth a message, by worker."""
        loud = [(rank, each) for rank, each in self._inflows.items() if not each.quiet(now)]
        slowest = self._skew.slowest(self._inflows.values(), now) if loud else []
        for rank, inflow in loud:
            grant = inflow.grant(self._skew.ahead(inflow, slowest, now))
            if now >= inflow.again or inflow.news(grant):
                yield rank, grant

    def pressing(self, now: float) -> bool:
        """Whether a heartbeat is due, or a grant is worth a message."""
        if now >= self._next or now >= self._again:
            return True
        return bool(self._arrivals or self._held) and any(self._news(now))

    def due(self, now: float) -> bool:
        """Whether a heartbeat is due; if so, the next one is scheduled."""
        if now < self._next:
            return False
        self._next = now + self._heartbeat
        return True

    def grants(self, now: float) -> list[tuple[int, Credit]]:
        """The same, which are sent."""
        again = now >= self._again
        if not (self._arrivals or again or self._held):
            return []
        self._arrivals = False
        found = [(rank, self._tell(rank, grant, now)) for rank, grant in list(self._news(now))]
        if again:
            self._again = min((each.again for each in self._inflows.values()), default=math.inf)
        return found

    def next_deadline(self, now: float) -> float:
        """When grants have to be checked again."""
        due = min(self._next, self._again)
        return min(due, now + EXPIRE) if self._held else due

"""Credit: the receiver's side of flow control, which limits what each sender may send (F1, F2).

``Inflow`` follows one connection. ``Skew`` holds a sender within ``slack`` bytes of the slowest one
that was active in the last 30 ms. This hint expires by itself and never blocks progress.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable
from typing import Final, NamedTuple

ACTIVE: Final = 0.030  # s after its last push in which a sender holds the others back

FRAME_COST: Final = 256  # bytes counted for a header, so that header-only frames use credit too

SHORT: Final = 64 << 10  # bytes of a sum that is as fast as the push's receipt, and replaces it

IN_WINDOW: Final = 8  # slices that one sender may have in flight, unless settings say otherwise
AHEAD: Final = 4  # slices by which a sender may lead the slowest one, unless settings say otherwise

NEWS: Final = 8  # a grant is sent when 1/NEWS of the window is free again: one slice by default

LOSSY: Final = 1.0  # s after a missing frame in which grants are repeated: they may be lost, too
AGAIN: Final = 0.03  # s without a frame before a grant is repeated


class Bounds(NamedTuple):
    """Bytes that the settings allow; None: the default number of slices."""

    credit: int | None = None
    skew: int | None = None

    def window(self, slice_bytes: int, slices: int = 0) -> int:
        """Bytes that one sender may have in flight; ``slices``: the plan's window, or 0."""
        if slices:
            return slices * (slice_bytes + FRAME_COST)
        usual = IN_WINDOW * (slice_bytes + FRAME_COST)
        return usual if self.credit is None else self.credit

    def slack(self, slice_bytes: int) -> int:
        """Bytes by which a sender may lead the slowest one."""
        usual = AHEAD * (slice_bytes + FRAME_COST)
        return usual if self.skew is None else self.skew


class Grant(NamedTuple):
    """Absolute offsets in the sender's connection ``generation``."""

    generation: int
    seen: int
    hold: int
    limit: int


class Inflow:
    """Bytes that arrived on one connection, and the last grant sent for it."""

    __slots__ = ("again", "gap", "generation", "last", "mark", "progress", "seen", "told", "window")

    def __init__(self, generation: int, window: int) -> None:
        self.generation = generation
        self.window = window
        self.seen = 0
        self.progress = 0
        self.last = float("-inf")
        self.told: Grant | None = None
        self.gap = -math.inf  # when a frame was last missing
        self.again = math.inf  # when the grant is to be repeated
        self.mark = 0.0  # bytes seen before which no grant is news

    def arrived(self, offset: int, now: float, start: int = 0) -> None:
        """A frame that ends at ``offset`` has arrived: its credit returns, whatever its content
        (F1).

        start: offset of its first byte; a gap to the previous frame means that frames are missing.
        """
        if start > self.seen:
            self.gap = now
        if offset > self.seen:
            self.seen = offset
        self.last = now
        self._remind(now)

    def resize(self, window: int) -> None:
        """The next grant is for another window."""
        self.window, self.mark = window, 0.0

    def quiet(self, now: float) -> bool:
        """Whether there is no need to look at the current grant: it is no news."""
        return self.seen < self.mark and now < self.again

    def _remind(self, now: float) -> None:
        self.again = now + AGAIN if now - self.gap < LOSSY else math.inf

    def grant(self, ahead: int | None = None) -> Grant:
        """The current grant; ``ahead``: bytes allowed beyond those seen, None for the window."""
        limit = self.seen + self.window
        hold = limit if ahead is None else min(limit, self.seen + max(ahead, 0))
        return Grant(self.generation, self.seen, hold, limit)

    def news(self, grant: Grant) -> bool:
        """Whether the grant is worth a message: at least 1/NEWS of the window is free again."""
        told = self.told
        if told is None or told.generation != grant.generation:
            return True
        step = max(self.window // NEWS, 1)
        return (
            grant.limit - told.limit >= step
            or grant.hold - told.hold >= step
            or (grant.hold > told.hold and told.hold <= grant.seen)
        )

    def tell(self, grant: Grant, now: float) -> Grant:
        """Note that this grant is sent."""
        self.told = grant
        held = grant.hold < grant.limit  # its end is news, however little has arrived
        self.mark = 0.0 if held else grant.limit - self.window + max(self.window // NEWS, 1)
        self._remind(now)
        return grant

    def offer(self, now: float, ahead: int | None = None) -> Grant | None:
        """The grant to send now, which is noted as sent; None if it is not worth a message."""
        grant = self.grant(ahead)
        return self.tell(grant, now) if now >= self.again or self.news(grant) else None


class Skew:
    """Decides how far a sender may run ahead of the slowest active one (F2)."""

    __slots__ = ("slack",)

    def __init__(self, slack: int) -> None:
        self.slack = slack

    @staticmethod
    def slowest(inflows: Iterable[Inflow], now: float) -> list[Inflow]:
        """The two senders of whom one or the other holds back all: ``others`` for ``ahead``."""
        active = [inflow for inflow in inflows if now - inflow.last < ACTIVE]
        return heapq.nsmallest(2, active, key=lambda inflow: inflow.progress)

    def ahead(self, inflow: Inflow, others: list[Inflow], now: float) -> int | None:
        """Bytes that ``inflow`` may send beyond those seen; None: no bound."""
        active = [o.progress for o in others if o is not inflow and now - o.last < ACTIVE]
        if not active:
            return None
        return min(active) + self.slack - inflow.progress

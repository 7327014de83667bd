"""Credit: the receiver's side of flow control, which limits what each sender may send (F1, F2).

``Inflow`` follows one connection. With the setting ``skew_bytes``, ``Skew`` holds a sender close to
the slowest one that was active in the last 30 ms. This hint expires and never blocks progress.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

from gradsum.proto.data import Grant

ACTIVE: Final = 0.030  # seconds after its last push in which a sender holds the others back

FRAME_COST: Final = 256  # bytes counted for a header, so that header-only frames use credit too

CREDIT_SLICES: Final = 8  # slices for which one sender has credit by default
MEMORY_SHARE: Final = 16  # at most this fraction of a process's memory is in flight to it
MIN_PARKING: Final = 256 << 20  # bytes


class Bounds(NamedTuple):
    """The flow control limits in bytes.

    ``credit`` and ``skew`` are configured. Without ``credit``, a sender gets a number of slices, or
    as many bytes as the link holds. ``memory`` is what the process may use, and limits the latter.
    """

    credit: int | None = None
    skew: int | None = None
    memory: int = 16 << 30

    def limit_pipe(self, pipe: float, senders: int) -> int:
        """Return the bytes that one sender needs in flight, as far as memory allows them."""
        return int(min(pipe, self.memory / MEMORY_SHARE / (2 * max(senders, 1))))

    def limit_parking(self, configured: int | None) -> int:
        """Return the bytes that a server may keep of pushes that come before their turn (S6)."""
        if configured is not None:
            return configured
        return max(self.memory // MEMORY_SHARE, MIN_PARKING)

    def size_credit(self, slice_bytes: int, slices: int = 0, pipe: int = 0) -> int:
        """Return the bytes of credit that one sender is granted.

        Args:
            slice_bytes: The slice size.
            slices: The plan's credit in slices, or 0 if it sets none.
            pipe: The measured bytes in flight needed to keep the link busy.
        """
        if slices:
            return slices * (slice_bytes + FRAME_COST)
        usual = max(CREDIT_SLICES * (slice_bytes + FRAME_COST), 2 * pipe)
        return usual if self.credit is None else self.credit


class Inflow:
    """A receiver's flow control state for one sender: bytes received and bytes allowed."""

    def __init__(self) -> None:
        self.seen = 0
        self.last = -math.inf  # time of the last arrival
        self.progress = 0  # bytes that were added to rounds of all ranks
        self.granted = 0  # the highest credit limit so far
        self.told: Grant = (0, 0, 0)  # the last grant that was sent

    def grant(self, credit: int, skew: Skew) -> Grant:
        """Return the sender's credit as byte offsets: (seen, skew limit, credit limit)."""
        seen = self.seen
        credit_limit = seen + credit
        if credit_limit > self.granted:
            self.granted = credit_limit
        skew_limit = credit_limit
        other = skew.second if skew.slowest is self else skew.slowest
        if other is not None:
            lead_left = max(other.progress + skew.slack - self.progress, 0)
            skew_limit = min(credit_limit, seen + lead_left)
        return seen, skew_limit, credit_limit


class Skew:
    """Tracks the two slowest active senders, which others may lead by ``slack`` bytes (F2)."""

    def __init__(self, slack: int) -> None:
        self.slack = slack
        self.slowest: Inflow | None = None
        self.second: Inflow | None = None

    def update(self, inflows: Iterable[Inflow], now: float) -> None:
        """Set ``slowest`` and ``second`` to the recently active senders with the least progress."""
        slowest = second = None
        for inflow in inflows:
            if now - inflow.last >= ACTIVE:
                continue
            if slowest is None or inflow.progress < slowest.progress:
                slowest, second = inflow, slowest
            elif second is None or inflow.progress < second.progress:
                second = inflow
        self.slowest, self.second = slowest, second

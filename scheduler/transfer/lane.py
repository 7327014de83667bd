"""Lane: the frames for one destination of a TransferQueue, and the credit that it has granted."""

from __future__ import annotations

from collections import deque
from typing import Final, Generic, TypeVar

T = TypeVar("T")

STALLED: Final = 1.0  # s without progress after which a lane sends one frame beyond its credit (F3)
PATIENCE: Final = 8.0  # s: this time doubles up to here until the receiver has seen more


class Lane(Generic[T]):
    """Offsets are those of the current connection."""

    __slots__ = (
        "generation",
        "heap",
        "hold",
        "inflight",
        "limit",
        "mark",
        "patience",
        "seen",
        "sent",
        "seq",
        "share",
        "since",
        "under_way",
    )

    def __init__(self, generation: int, window: int) -> None:
        self.heap: list[tuple[int, int, int, T]] = []
        self.share = 1.0
        self.restart(generation, window)

    def restart(self, generation: int, window: int) -> None:
        """Start a new connection: nothing is in flight, and the first window is free."""
        self.generation = generation
        self.sent = 0
        self.seen = 0  # by grants
        self.seq = 0
        self.hold = window
        self.limit = window
        self.under_way = 0
        """Bytes on the link that neither a grant nor a receipt has reported."""
        self.inflight: deque[tuple[int, int, int, int]] = deque()
        """Of each such frame: end offset, priority, sequence number, bytes on the link."""
        self.mark = (-1, -1)  # (sent, seen) at the last check for a stall
        self.since = 0.0
        self.patience = STALLED

    def ready(self) -> bool:
        """Whether the first item of this lane may be sent."""
        if not self.heap:
            return False
        if self.sent < self.hold:
            return True
        if self.sent >= self.limit:
            return False
        urgency = self.heap[0][0]
        return all(urgency < other for _, other, _, _ in self.inflight)

    def depart(self, priority: int, nbytes: int, zeros: int) -> None:
        """Count a frame as sent, of which ``zeros`` bytes do not travel."""
        self.sent += nbytes
        self.under_way += nbytes - zeros
        self.seq += 1
        self.inflight.append((self.sent, priority, self.seq, nbytes - zeros))

    def arrive(self) -> int:
        """The receiver has reported the oldest frame in flight. Returns its bytes on the link."""
        travelled = self.inflight.popleft()[3]
        self.under_way -= travelled
        return travelled

    def stalled(self, now: float, expected: float) -> bool:
        """Whether this open lane has items to send and made no progress for too long: it has no
        credit, or what is in flight was lost and would block the lane forever."""
        mark = (self.sent, self.seen)
        if self.seen > self.mark[1]:
            self.patience = STALLED
        if not self.heap or not self.generation or mark != self.mark:
            self.mark, self.since = mark, now
            return False
        return now - self.since >= (expected if self.ready() else self.patience)

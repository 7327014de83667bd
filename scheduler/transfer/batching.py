"""Batches: frames that a process collects before it handles them. No I/O.

A turn of the event loop costs more than a frame does. Within a tensor, a server therefore waits for
all pushes of its oldest round, and a worker for the sums of up to half of its window. Each turn
also takes the GIL from the training thread, so beside a busy one, sums in shared memory wait too.
"""

from __future__ import annotations

from typing import Final, NamedTuple

BATCH_SECONDS: Final = 0.016  # the longest wait
BATCH_FRAMES: Final = 24  # more sums save little, and leave the server idle
CONTENDED_TURNS: Final = 32  # for which a thread counts as busy after it has held the GIL
GIL_TAKEN: Final = 1e-5  # seconds of waiting for the GIL which show that another thread had it


class Batch(NamedTuple):
    """Up to ``frames`` frames may wait until the time ``end``, unless ahead of ``priority``."""

    end: float = 0.0
    priority: int = 0
    frames: int = 0


NO_BATCH: Final = Batch()


class Batcher:
    """Follows the competition for the GIL.

    Attributes:
        contended_for: The further turns for which the training thread counts as busy.
        gil_wait: The mean wait of recent turns for the GIL.
    """

    def __init__(self) -> None:
        self.gil_wait = 0.0
        self.contended_for = 0

    def record_turn(self, gil_wait: float, is_awaited: bool) -> None:
        """Record a turn's wait for the GIL, and whether a training thread is blocked on a sum."""
        self.gil_wait += (min(gil_wait, BATCH_SECONDS) - self.gil_wait) / CONTENDED_TURNS
        if is_awaited:
            self.contended_for = 0
        elif gil_wait > GIL_TAKEN:
            self.contended_for = CONTENDED_TURNS
        elif self.contended_for:
            self.contended_for -= 1

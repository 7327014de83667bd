"""Reports the bytes and the times of a rank's sums in one hop to the coordinator."""

from __future__ import annotations

import time
from collections.abc import Container
from typing import Any

from gradsum.scheduler.coordinator.status.network_traffic import (
    HOPS_BUSY,
    HOPS_PLAIN,
    HOPS_SENDING,
    HOPS_SENT,
)
from gradsum.worker.data_parallel.sharded.meter import Links


class Usage:
    """Keeps the counters in a session's ``notes``. Only the thread of the sums may use it.

    Args:
        remote: The hosts and ports of the ranks on other machines.
    """

    def __init__(self, notes: dict[str, Any], remote: Container[tuple[str, int]]) -> None:
        notes.update({HOPS_PLAIN: 0, HOPS_SENT: 0, HOPS_BUSY: 0.0, HOPS_SENDING: 0.0})
        self._notes = notes
        self._links = Links(remote)

    def count_bytes(self, plain: int, sent: int) -> None:
        """Record that ``plain`` bytes for another machine have taken ``sent`` bytes."""
        self._notes[HOPS_PLAIN] += plain
        self._notes[HOPS_SENT] += sent

    def read_times(self) -> None:
        """Record how long this thread has worked, and how long its data was in flight."""
        self._notes[HOPS_BUSY] = time.thread_time()
        self._notes[HOPS_SENDING] += self._links.take_seconds()

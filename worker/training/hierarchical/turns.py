"""Steps in a fixed order, whatever becomes due first."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

from gradsum.worker.training.hierarchical.sum_in_flight import SumInFlight


class Turns:
    """Takes a step for each sum, in the order of ``add``, once it and all before it are due."""

    def __init__(self, step: Callable[[SumInFlight], None]) -> None:
        self._step = step
        self._line: deque[SumInFlight] = deque()
        self._due: set[SumInFlight] = set()
        self._lock = threading.RLock()

    def add(self, each: SumInFlight) -> None:
        """The next place in the order."""
        with self._lock:
            self._line.append(each)
            self._advance()

    def due(self, each: SumInFlight) -> None:
        """The sum is ready for its step; it may have no place yet."""
        with self._lock:
            self._due.add(each)
            self._advance()

    def _advance(self) -> None:
        while self._line and self._line[0] in self._due:
            each = self._line.popleft()
            self._due.remove(each)
            self._step(each)

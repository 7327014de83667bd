"""Watches the free memory of the machine and its cgroup, so that the gather cache gives way.

A script may need memory at any time, for example to save a checkpoint. So a thread looks while the
cache holds anything. The reserve covers what a script allocates until the cache has shrunk.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from gradsum.errors import GradsumError
from gradsum.system import machine_limits
from gradsum.worker.features.components import Resource

INTERVAL: Final = 0.03
"""Seconds between the thread's turns."""

_MIN_RESERVE: Final = 2 << 30  # unless that is more than a quarter of the memory
_GROWTH_MARGIN: Final = 1.25  # times the reserve, so that the cache does not oscillate
_ALLOCATION_RATE: Final = 32 << 30  # bytes per second, which a machine's scripts do not exceed
_MAX_AGE: Final = 1.0  # seconds for which a measurement is used
_CLOSE_SECONDS: Final = 5.0


def find_reserve(total: int) -> int:
    """Return the bytes that the cache leaves free, on a machine or in a cgroup of this size."""
    return min(max(total // 8, _MIN_RESERVE), total // 4)


class MemoryWatch(Resource):
    """Calls ``tend`` regularly on a thread, from ``start`` until ``pause``.

    The caller holds one lock for ``measure``, ``start`` and ``pause``.

    Args:
        is_active: False if the user has sized this machine's cache. Then memory is never short
            here, but ``tend`` must still serve other machines.

    Attributes:
        is_tight: Whether the last measurement has left no room for further entries.
    """

    def __init__(self, tend: Callable[[], None], *, is_active: bool) -> None:
        self.is_tight = False
        self._tend = tend
        self._due = 0.0 if is_active else math.inf
        self._missing = 0
        self._thread: threading.Thread | None = None
        self._closed = threading.Event()

    def measure(self) -> int:
        """Return the bytes that the caches on this machine must free.

        Reading the limits takes time, so it is left out while the free memory cannot have run out.
        """
        now = time.monotonic()
        if now >= self._due:
            total, available = machine_limits.memory(drops_active_files=True)
            reserve = find_reserve(total)
            wanted = int(_GROWTH_MARGIN * reserve)
            self.is_tight = available < wanted
            self._missing = wanted - available if available < reserve else 0
            safe_seconds = (available - reserve) / _ALLOCATION_RATE
            self._due = now + min(max(safe_seconds, INTERVAL / 2), _MAX_AGE)
        return self._missing

    def start(self) -> None:
        """Start the thread, unless it runs."""
        if self._thread is None and not self._closed.is_set():
            self._thread = threading.Thread(target=self._run, name="gradsum-memory", daemon=True)
            self._thread.start()

    def pause(self) -> None:
        """Let the thread end."""
        self._thread = None

    def _run(self) -> None:
        with suppress(GradsumError, SystemExit):  # the script's next call raises it too
            while self._thread is threading.current_thread() and not self._closed.wait(INTERVAL):
                self._tend()

    def close(self) -> None:
        self.abort()
        if (thread := self._thread) is not None:
            thread.join(_CLOSE_SECONDS)

    def abort(self) -> None:
        self._closed.set()

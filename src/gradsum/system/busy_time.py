"""Measures for how long a process was limited by a processor."""

from __future__ import annotations

import os
import threading
import time
import weakref
from pathlib import Path
from typing import Final

import psutil

TASKS: Final = Path("/proc/self/task")
THREAD: Final = Path("/proc/thread-self/schedstat")

_local: Final = threading.local()


class BusyTime:
    """Accumulates the time in which this process's busiest thread ran or waited for a core.

    One saturated thread limits a process, however many cores are idle. So does a core that other
    processes occupy, which CPU time alone would not show.
    """

    def __init__(self, tasks: Path = TASKS) -> None:
        self._tasks = tasks
        self._threads: dict[str, float] = {}
        self._seconds = 0.0

    def read(self) -> float:
        """Return the busy seconds so far. Between two calls, only the busiest thread counts."""
        before, self._threads = self._threads, self._scheduled() or _cpu_times()
        gains = [now - before[name] for name, now in self._threads.items() if name in before]
        self._seconds += max([0.0, *gains])
        return self._seconds

    def _scheduled(self) -> dict[str, float]:
        """Return each thread's seconds on a core and in the run queue, if the kernel has them."""
        found = {}
        try:
            folders = list(self._tasks.iterdir())
        except OSError:
            return {}
        for folder in folders:
            try:
                ran, queued, _ = map(int, (folder / "schedstat").read_bytes().split())
            except (OSError, ValueError):  # the thread has ended
                continue
            if ran:
                found[folder.name] = (ran + queued) / 1e9
        return found


class ThreadBusyTime:
    """Measures the time in which the thread that created it ran or waited for a core.

    The file stays open, because a thread gives up the GIL in each system call.
    """

    def __init__(self, path: Path = THREAD) -> None:
        self.thread = threading.get_native_id()
        try:
            self._file = os.open(path, os.O_RDONLY)
        except OSError:
            self._file = -1
        else:
            weakref.finalize(self, os.close, self._file).atexit = False

    def read(self) -> float:
        """Return the busy seconds so far, or the CPU time if the kernel does not count them."""
        try:
            ran, queued, _ = map(int, os.pread(self._file, 128, 0).split())
        except (OSError, ValueError):
            ran = queued = 0
        return (ran + queued) / 1e9 if ran else time.thread_time()


def read_thread_busy_time() -> float:
    """Return the seconds in which the calling thread has run or waited for a core."""
    meter: ThreadBusyTime | None = getattr(_local, "meter", None)
    if meter is None or meter.thread != threading.get_native_id():  # the ID changes in a fork
        meter = _local.meter = ThreadBusyTime()
    return meter.read()


def _cpu_times() -> dict[str, float]:
    try:
        threads = psutil.Process().threads()
    except (psutil.Error, OSError):
        return {}
    return {str(thread.id): thread.user_time + thread.system_time for thread in threads}

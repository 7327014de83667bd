"""Measures for how long a process was limited by a processor."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path
from typing import Final

import psutil

from gradsum.system.procfs import read_numbers

TASKS: Final = Path("/proc/self/task")
THREAD: Final = Path("/proc/thread-self/schedstat")

_delegated: dict[str, float] = {}  # by the ID of a thread


def record_delegated_time(seconds: float) -> None:
    """Record for how long the calling thread has waited for payload threads, in total.

    That counts as busy time, since processors have limited the thread meanwhile.
    """
    _delegated[str(threading.get_native_id())] = seconds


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
            threads = os.listdir(self._tasks)
        except OSError:
            return {}
        for thread in threads:
            times = read_numbers(f"{self._tasks}/{thread}/schedstat")[:2]  # none if it has ended
            if len(times) == 2 and times[0]:
                found[thread] = sum(times) / 1e9 + _delegated.get(thread, 0.0)
        return found


def read_thread_busy_time(path: Path = THREAD) -> float:
    """Return the seconds in which the calling thread has run or waited for a core.

    If the kernel does not count them, return its CPU time.
    """
    own = sum(read_numbers(path)[:2]) / 1e9 or time.thread_time()
    return own + _delegated.get(str(threading.get_native_id()), 0.0)


def _cpu_times() -> dict[str, float]:
    try:
        threads = psutil.Process().threads()
    except psutil.Error, OSError:
        return {}
    return {str(thread.id): thread.user_time + thread.system_time for thread in threads}

"""Divides the cores between machines, or between a busy training thread and the rest of its job."""

from __future__ import annotations

import os

from benchmarks.harness.errors import Unavailable


def choose_cores(pid: int = 0) -> tuple[int, int]:
    """Return a core for the training thread and one for all else, of those that ``pid`` may use."""
    cores = sorted(os.sched_getaffinity(pid))
    if len(cores) < 2:
        raise Unavailable("a busy training thread needs a second core")
    return cores[0], cores[1]


def divide_cores(machine: int, machines: int) -> list[int]:
    """Return a machine's share of this process's cores. If they are too few, machines share one."""
    cores = sorted(os.sched_getaffinity(0))
    start = machine * len(cores) // machines
    stop = (machine + 1) * len(cores) // machines
    return cores[start : max(stop, start + 1)]

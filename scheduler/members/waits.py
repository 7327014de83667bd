"""Summarizes which workers are blocked on which ranks, from their heartbeats.

Each worker reports its longest wait: the duration, the tensor, and the ranks known not to have
pushed it. Workers blocked on the same ranks share one entry, which keeps the status short. Invalid
reports are ignored.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, Final

from gradsum.scheduler.members.member import Member

WAITS: Final = "waits"
"""Counter of a worker: (seconds, tensor, missing ranks)."""

TIMEOUT: Final = "timeout"
"""Counter of a worker: the longest timeout that its script has given to a process group."""

MAX_TIMEOUT: Final = 1e8  # seconds; locks and clocks overflow on much more

SHOWN: Final = 20
"""Maximum entries in the status, longest wait first."""

Report = tuple[float, str, tuple[int, ...]]


def waits(members: Iterable[Member]) -> list[dict[str, Any]]:
    """Summarize the stalls that workers report in heartbeats, longest first.

    Each entry has the stragglers, the ranks that wait for them, the tensor and the seconds waited.
    """
    found: dict[tuple[int, ...], dict[str, Any]] = {}
    for member in members:
        report = _report(member.info.get(WAITS))
        if report is None:
            continue
        seconds, tensor, missing = report
        entry = found.setdefault(missing, {"missing": list(missing), "ranks": [], "seconds": 0.0})
        entry["ranks"].append(member.rank)
        if seconds > entry["seconds"]:
            entry |= {"seconds": round(seconds, 3), "tensor": tensor}
    return sorted(found.values(), key=lambda entry: -entry["seconds"])[:SHOWN]


def extend_timeout(limit: float, workers: Iterable[Member]) -> float:
    """Return ``limit``, or the longest timeout of the workers' scripts if that is longer."""
    asked = (worker.info.get(TIMEOUT) for worker in workers)
    return max([limit, *(each for each in asked if type(each) is float and each <= MAX_TIMEOUT)])


def _report(raw: Any) -> Report | None:
    match raw:
        case (float(seconds), str(tensor), tuple(ranks)):
            valid = 0 < seconds < math.inf and all(type(rank) is int for rank in ranks)
            return (seconds, tensor[:80], ranks[:16]) if valid else None
    return None

"""Summarizes which workers are blocked on which ranks, from their heartbeats.

Each worker reports its longest wait: the duration, the tensor, and the ranks known not to have
pushed it. Workers blocked on the same ranks share one entry, which keeps the status short.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from gradsum.scheduler.members.member import Member

SHOWN: Final = 20
"""Maximum entries in the status, longest wait first."""


def waits(members: Iterable[Member]) -> list[dict[str, Any]]:
    """Summarize the stalls that workers report in heartbeats, longest first.

    Each entry has the stragglers, the ranks that wait for them, the tensor and the seconds waited.
    """
    found: dict[tuple[int, ...], dict[str, Any]] = {}
    for member in members:
        report = member.report.waits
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
    return max([limit, *(worker.report.timeout for worker in workers)])

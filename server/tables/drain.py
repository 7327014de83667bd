"""Decides when a table server that was asked to stop may exit. No I/O.

Its rows exist only in memory, and only the workers can move them, between two steps (T6). So it
serves until it holds none, and gives up only if none has left for ``stall_timeout``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

_NAMED: Final = 16  # tables in a message


def name_tables(tables: Iterable[str]) -> str:
    """Return the first few of some "job/table", for a message."""
    names = sorted(tables)
    text = ", ".join(map(repr, names[:_NAMED]))
    if len(names) > _NAMED:
        text += f" and {len(names) - _NAMED} more"
    return text


class Drain:
    """Follows the bytes that a draining server still holds.

    Args:
        warn_after: The seconds without progress until the first warning. The interval doubles.
        limit: The seconds without progress until the server gives up.
    """

    def __init__(self, now: float, warn_after: float, limit: float) -> None:
        self._warn_after = warn_after
        self._limit = limit
        self._progressed = now
        self._warns_at = now + warn_after
        self._used = 0

    def observe(self, tables: Mapping[str, int], now: float, *, has_coordinator: bool) -> str:
        """Take the bytes of each "job/table", and return a warning if one is due."""
        used = sum(tables.values())
        if used < self._used:
            self._progressed = now
            self._warns_at = now + self._warn_after
        self._used = used
        if now < self._warns_at:
            return ""
        waited = now - self._progressed
        self._warns_at = now + waited
        if has_coordinator:
            remedy = (
                "Rows move only when their table takes a step, and if other table servers have "
                "room: start one with enough --memory, and see the log of the job's rank 0"
            )
        else:
            remedy = "The coordinator, which lists the other table servers, is silent: start it"
        return (
            f"not drained: no rows of {name_tables(tables)} have moved for {waited:.0f} s. "
            f"{remedy}. Serving them for up to {max(self._limit - waited, 0):.0f} s more "
            "(stall_timeout); another SIGTERM or SIGINT discards them"
        )

    def is_overdue(self, now: float) -> bool:
        """Return whether the server has waited for as long as it may."""
        return now >= self._progressed + self._limit

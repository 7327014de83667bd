"""Gathers among the launchers of a job that has no members yet. No I/O.

Launchers repeat their requests, so nothing is journaled, and a value lapses with its launcher.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from gradsum.proto.control import Meet, Met
from gradsum.proto.limits import MAX_CONTROL, MAX_NAME, MAX_RANKS

MAX_MEETINGS: Final = 64
VALUE_LIFETIME: Final = 10.0  # seconds without a repeated request
OUTCOME_LIFETIME: Final = 60.0
_MAX_BYTES: Final = MAX_CONTROL // 2  # of the values of one meeting


@dataclass(slots=True)
class _Meeting:
    values: dict[int, tuple[str, float]] = field(default_factory=dict)  # with their time, by rank
    outcome: tuple[str, ...] | None = None
    closed_at: float = 0.0
    readers: set[int] = field(default_factory=set)  # of the outcome


class Meetings:
    """The open gathers, by name and number of launchers.

    Those of elastic jobs are called off, since the launchers cannot speak for later ones.
    """

    def __init__(self, *, is_elastic: bool) -> None:
        self._is_elastic = is_elastic
        self._meetings: dict[tuple[str, int], _Meeting] = {}

    def answer(self, message: Meet, now: float) -> Met:
        """Record a launcher's value, and return the outcome if there is one."""
        is_valid = 0 <= message.rank < message.size <= MAX_RANKS and len(message.name) <= MAX_NAME
        if self._is_elastic or not is_valid:
            return Met(message.req, ())
        key = message.name, message.size
        meeting = self._meetings.pop(key, None) or _Meeting()
        is_over = message.rank in meeting.readers or now - meeting.closed_at > OUTCOME_LIFETIME
        if meeting.outcome is not None and is_over:  # the job starts again
            meeting = _Meeting()
        self._meetings[key] = meeting
        if len(self._meetings) > MAX_MEETINGS:
            del self._meetings[next(iter(self._meetings))]
        if meeting.outcome is None:
            _record(meeting, message, now)
        if meeting.outcome is not None:
            meeting.readers.add(message.rank)
        return Met(message.req, meeting.outcome)


def _record(meeting: _Meeting, message: Meet, now: float) -> None:
    values = {rank: it for rank, it in meeting.values.items() if now - it[1] <= VALUE_LIFETIME}
    values[message.rank] = message.value, now
    meeting.values, meeting.closed_at = values, now
    if not message.value or sum(len(value.encode()) for value, _ in values.values()) > _MAX_BYTES:
        meeting.values, meeting.outcome = {}, ()
    elif len(values) == message.size:
        meeting.outcome = tuple(value for _, (value, _) in sorted(values.items()))

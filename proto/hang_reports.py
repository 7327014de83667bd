"""What workers and their coordinator tell each other about a hang. It only informs.

1. A worker's heartbeat says that it waits: in its report for a sum, or else under ``CALL_WAIT``.
2. The coordinator sends ``ASK_PLACE`` to the ranks at the end of the chain of waits.
3. The heartbeats of those ranks have their ``PLACE`` for as long as they are asked.
4. The coordinator sends the waiting ranks a ``Notice``, for their warnings and errors.

Steps 2 and 4 use StatusQuery, which workers of earlier releases ignore.
"""

from __future__ import annotations

import math
from typing import Any, Final, NamedTuple

from gradsum.proto.codec import reader_of
from gradsum.proto.control import StatusQuery
from gradsum.proto.limits import MAX_WAIT_NAME, MAX_WAIT_RANKS
from gradsum.tracing.places import MAX_NAME, Frame, Place, clean_name

PLACE: Final = "place"
"""The key in a worker's counters for the Place of its training thread."""

CALL_WAIT: Final = "call_wait"
"""The key in a worker's counters for its CallWait."""

ASK_PLACE: Final = StatusQuery(0, "\0place")

SHORT_WAIT: Final = 1.0
"""Seconds up to which a wait is part of a normal step."""

WAITS_FOR: Final = "the job waits for "
"""Precedes a notice in a worker's warnings and errors."""

BEFORE: Final = "; before that, "
"""Precedes the hang in the coordinator's reason for the end of a job."""

_NOTICE: Final = "\0awaited "


class CallWait(NamedTuple):
    """A wait that neither the servers nor the coordinator see, as on the exchange or in Gloo.

    Attributes:
        ranks: The awaited ranks if ``is_exact``. Otherwise the call needs these ranks, or all if
            there are none, and waits for those that are not in such a call.
    """

    seconds: float
    what: str
    ranks: tuple[int, ...]
    is_exact: bool


class Notice(NamedTuple):
    """Tells a rank for how long the job has waited, and for whom. "" says that the wait is over.

    ``awaited`` is like "rank 2 on gpu3, which is in load_batch (ddp.py:4)".
    """

    seconds: int
    awaited: str

    def encode(self) -> StatusQuery:
        """Return the message that carries this notice."""
        return StatusQuery(self.seconds, _NOTICE + self.awaited)


_read_call_wait: Final = reader_of(CallWait)
_read_frames: Final = reader_of(tuple[Frame, ...])


def read_notice(message: StatusQuery) -> Notice | None:
    """Return the notice that a message carries, if any."""
    if not message.job.startswith(_NOTICE):
        return None
    return Notice(message.req, message.job.removeprefix(_NOTICE))


def encode_place(place: Place) -> tuple[tuple[str, str, int], ...]:
    """Return the value for ``PLACE``."""
    return tuple((it.function, it.file, it.line) for it in place if it is not None)


def read_place(value: Any) -> Place | None:
    """Return the place in a worker's counters, or None if it is absent or invalid."""
    if value is None:
        return None
    try:
        frames = _read_frames(value)
    except ValueError, TypeError:
        return None
    if not 1 <= len(frames) <= len(Place._fields):
        return None
    return Place(*map(_clean_frame, frames))


def _clean_frame(frame: Frame) -> Frame:
    return Frame(
        clean_name(frame.function[:MAX_NAME]), clean_name(frame.file[:MAX_NAME]), frame.line
    )


def read_call_wait(value: Any) -> CallWait | None:
    """Return the wait in a worker's counters, or None if it is absent or invalid."""
    if value is None:
        return None
    try:
        wait: CallWait = _read_call_wait(value)
    except ValueError, TypeError:
        return None
    if not 0 < wait.seconds < math.inf or len(wait.ranks) > MAX_WAIT_RANKS:
        return None
    return wait._replace(what=clean_name(wait.what[:MAX_WAIT_NAME]))

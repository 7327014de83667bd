"""The states of a slice on a worker or relay, and all transitions between them."""

from __future__ import annotations

import enum
from typing import Final


class Phase(enum.IntEnum):
    """The stage that a tensor slice has reached in being sent, summed and received."""

    HELD = 0  # not started, or still on the device; on a relay, not all of its ranks have pushed
    QUEUED = 1  # waits for room in the window, or for credit
    SENT = 2  # waits for the sum, or at the root of a broadcast for Stored
    AWAIT = 3  # a reader of a broadcast waits for the value
    STORED = 4  # the root of a broadcast waits until all readers have it
    RECEIVED = 5  # the sum is here; on a relay, not all of its ranks have used it
    USED = 6  # acknowledged, and kept in case its server is lost (E5)
    STABLE = 7  # all readers have used the sum (S4)
    FAILED = 8  # the sum will never arrive


class Trigger(enum.IntEnum):
    """The events that move a slice from one phase to the next."""

    PUSH = 0  # its payload is ready
    READ = 1  # a reader asks for a broadcast
    SEND = 2  # its frame is sent
    RECOVER = 3  # a new connection or epoch, or Resend (C4, C5)
    STORE = 4  # the server has counted the root's push
    SUM = 5  # its sum has arrived
    USE = 6  # all ranks here have used the sum
    STABLE = 7  # a reader is told that the sum is stable
    DELIVERED = 8  # the root of a broadcast is told that all readers have it
    FAIL = 9


_PUSHING: Final = (Phase.QUEUED, Phase.SENT, Phase.STORED)
_WAITING: Final = (Phase.HELD, Phase.QUEUED, Phase.SENT, Phase.AWAIT)

TRANSITIONS: Final[dict[Trigger, tuple[tuple[Phase, ...], Phase]]] = {
    Trigger.PUSH: ((Phase.HELD,), Phase.QUEUED),
    Trigger.READ: ((Phase.HELD,), Phase.AWAIT),
    Trigger.SEND: ((Phase.QUEUED,), Phase.SENT),
    Trigger.RECOVER: (_PUSHING, Phase.QUEUED),
    Trigger.STORE: ((Phase.QUEUED, Phase.SENT), Phase.STORED),
    Trigger.SUM: (_WAITING, Phase.RECEIVED),
    Trigger.USE: ((Phase.RECEIVED,), Phase.USED),
    Trigger.STABLE: ((Phase.RECEIVED, Phase.USED), Phase.STABLE),
    Trigger.DELIVERED: (_PUSHING, Phase.STABLE),
    Trigger.FAIL: ((*_WAITING, Phase.STORED), Phase.FAILED),
}
"""By trigger: the phases in which it applies, and the next phase. In any other phase it is a
duplicate or out of date, and is ignored."""

"""What workers, the coordinator and ``gradsum stop`` tell each other about a stop (E20).

All of it travels in messages that a process of 0.9.0 accepts and ignores.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final, NamedTuple

STOPPED: Final = "was stopped by the command gradsum stop"
"""Ends the message of the error with which the command stops a job."""

FOLLOW: Final = 0x5701
"""The ``req`` of a StopJob whose sender waits for StatusReply messages until the job has ended."""

AT_ONCE: Final = 0x5702
"""The same, for a job that must not wait for a step boundary."""

SAVE_STATUS: Final = "autosave"
"""The key of a SaveStatus in a worker's counters, and the tag of the notice that it has changed."""

STOP_ORDER: Final = "stop_order"
"""The key in a worker's counters under which it repeats the text of its StopOrder."""

STOPPING: Final = "the job saves and stops after fence "
"""Begins the Waiting that carries a StopOrder."""


class StopOrder(NamedTuple):
    """Tells all ranks to save at their first step boundary under a later plan than ``fence``'s.

    Attributes:
        signal: The one that the coordinator has received, or "" for ``gradsum stop``.
    """

    fence: int
    signal: str

    def encode(self) -> str:
        """Return the text of the Waiting."""
        return f"{STOPPING}{self.fence} {self.signal}"


def decode_order(text: object) -> StopOrder | None:
    """Return the order that a text stands for, if any."""
    if not isinstance(text, str) or not text.startswith(STOPPING):
        return None
    fence, _, signal = text.removeprefix(STOPPING)[:40].partition(" ")
    return StopOrder(int(fence), signal) if fence.isdecimal() else None


class SavePhase(StrEnum):
    """The values of ``SaveStatus.phase``."""

    NONE = "none"  # no loop with autosave has begun
    TRAINING = "training"
    SAVING = "saving"
    ENDING = "ending"  # the loop is over, and saving its last steps is left to the script
    SAVED = "saved"  # the loop is over, and its last step is saved
    FAILED = "failed"  # the loop is over, and its last save has failed


class SaveStatus(NamedTuple):
    """What one worker with a State has saved.

    Attributes:
        step: That of the last checkpoint that it knows of, or 0.
        is_here: Whether it has found that checkpoint on its own disk.
        error: Why its last save has failed, or "".
    """

    phase: str = SavePhase.NONE.value
    directory: str = ""
    step: int = 0
    is_here: bool = False
    error: str = ""


def decode_status(value: object) -> SaveStatus | None:
    """Return the status in a worker's counters, or None if there is no valid one."""
    match value:
        case (str(phase), str(directory), int(step), bool(is_here), str(error)):
            return SaveStatus(phase[:20], directory[:4096], step, is_here, error[:500])
    return None

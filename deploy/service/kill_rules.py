"""Decides when a launcher kills the processes that it has asked to exit. No I/O.

- A second signal kills at once, and a ``--grace`` that the user has set is obeyed exactly.
- Otherwise, processes are *protected* while one of them drains or saves, up to ``stall_timeout``.
  The ranks of a machine save together, so they are protected together.
- Without protection they get DEFAULT_GRACE seconds. These begin again when a protection ends, since
  a worker's own children are only asked to exit after it.
"""

from __future__ import annotations

import enum
import signal
from collections.abc import Sequence
from typing import Final

DEFAULT_GRACE: Final = 30.0
"""Seconds between SIGTERM and SIGKILL for a process without protection, as in torchrun."""


class Cause(enum.Enum):
    """Why processes are killed."""

    SECOND_SIGNAL = enum.auto()
    GRACE = enum.auto()
    STALL = enum.auto()
    DEFAULT_GRACE = enum.auto()


def has_second_signal(signals: Sequence[int], answered: int) -> bool:
    """Return whether a signal has followed the ``answered`` ones that the launcher has announced.

    SIGHUP does not count: a terminal that closes sends it through both the kernel and the shell,
    and systemd sends it right after SIGTERM.
    """
    return answered > 0 and any(number != signal.SIGHUP for number in signals[answered:])


class Countdown:
    """The time that is left to some processes, which were asked to exit at ``now``."""

    def __init__(self, grace: float | None, stall_timeout: float, now: float) -> None:
        self._grace = grace
        self._patience = max(stall_timeout, DEFAULT_GRACE)
        self._start = now
        self._protected_at = now

    def decide(self, now: float, *, is_protected: bool, is_repeated: bool) -> Cause | None:
        """Return why the processes must be killed now, or None if they may go on.

        Args:
            is_protected: Whether one of them drains or saves, or serves a worker that does.
            is_repeated: Whether a second signal has arrived.
        """
        if is_repeated:
            return Cause.SECOND_SIGNAL
        if self._grace is not None:
            return Cause.GRACE if now - self._start >= self._grace else None
        if is_protected:
            self._protected_at = now
            return Cause.STALL if now - self._start >= self._patience else None
        return Cause.DEFAULT_GRACE if now - self._protected_at >= DEFAULT_GRACE else None

    def explain(self, cause: Cause) -> str:
        """Return the reason for a kill and its remedy, to follow "killing rank 0: "."""
        match cause:
            case Cause.SECOND_SIGNAL:
                return "a second signal has arrived. Send only one to let a job save"
            case Cause.GRACE:
                return (
                    f"the {self._grace:g} s of --grace have passed. Without that option, a worker "
                    "that drains or saves gets the time that it needs"
                )
            case Cause.STALL:
                return (
                    f"draining or saving has taken over {self._patience:g} s. If nothing hangs, "
                    "raise stall_timeout"
                )
            case Cause.DEFAULT_GRACE:
                return (
                    f"SIGTERM has had no effect for {DEFAULT_GRACE:g} s. If the exit takes longer, "
                    "set --grace"
                )

"""Decides when a sender leaves plain float32 uncondensed, since its cores are the limit. No I/O.

Such payloads shrink by only 15%. Condensing them pays while the link takes longer than the
sender's thread, and costs time otherwise. The rule cannot feed on its own effect:

- It measures only periods in which everything is condensed. A pause ends after a fixed number of
  bytes, whatever has happened in it, and the next period is judged afresh.
- It does not use the pace of the job. The link's time is that for which TCP had the bytes in
  flight, and the thread's time is that for which it ran or waited for a core.

No pause begins if all bytes together shrink by a quarter. Within a pause, a sample of each payload
shows whether it shrinks that well, and then it is still condensed.

A sender's thread also expands the sums that it receives. So a server answers uncondensed pushes
with uncondensed sums (flow_control.py). No sender follows a server in turn, which would never end.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from gradsum.proto.condensing import estimate_ratio
from gradsum.proto.dtypes import CODES

WELL: Final = 0.82
"""The ratio up to which bytes stay condensed: 0.75, with a margin for the error of a sample."""

PERIOD_BYTES: Final = 64 << 20
PERIOD_SECONDS: Final = 0.15  # of work, since Linux counts the time in flight in ticks of 1-10 ms
PAUSE_PERIODS: Final = 32  # the bytes of a pause, as a multiple of those that were measured

MIN_RATE: Final = 250e6
"""Bytes/s. On a slower link, the saved bytes take longer than condensing, even in turns with it."""

MIN_SKIPPED_BYTES: Final = 256 << 10  # a smaller payload is condensed as fast as it is sampled
FLOAT32: Final = CODES["float32"]


class Times(NamedTuple):
    """The seconds so far in which a sender's thread was busy, and its bytes were in flight."""

    busy: float
    sending: float


class _Reading(NamedTuple):
    plain: int
    sent: int
    times: Times | None  # None if the bytes before it have shrunk well, or were not condensed


class Float32Rule:
    """The decision of one sender.

    Attributes:
        is_paused: Whether plain float32 is sent as it is.
        estimate_ratio: Returns how far a payload would shrink. The tests' simulator replaces it.
    """

    def __init__(self) -> None:
        self.is_paused = False
        self.estimate_ratio: Callable[[Any, int], float] = estimate_ratio
        self._start = _Reading(0, 0, None)
        self._resume_at = 0  # plain bytes
        self._was_limited = False  # by its cores, in the last period that was judged

    def shrinks_little(self, payload: Any, encoding: int, ranks: int) -> bool:
        """Return whether a pause applies to a payload. The arguments are as for ``condense``."""
        if encoding != FLOAT32 or payload.nbytes < MIN_SKIPPED_BYTES:
            return False
        return self.estimate_ratio(payload, ranks) > WELL

    def observe(self, plain: int, sent: int, read_times: Callable[[], Times]) -> None:
        """Take the bytes for other machines so far, before and after condensing.

        Call it a few times per second. ``read_times`` is called only if the rule needs them.
        """
        start = self._start
        if self.is_paused:
            if plain >= self._resume_at:
                self.is_paused = False
                self._start = _Reading(plain, sent, read_times())
            return
        new_plain, new_sent = plain - start.plain, sent - start.sent
        if new_plain < PERIOD_BYTES:
            return
        if new_sent <= WELL * new_plain:
            self._start = _Reading(plain, sent, None)
            return
        times = read_times()
        if start.times is not None:
            busy = times.busy - start.times.busy
            sending = times.sending - start.times.sending
            if max(busy, sending) < PERIOD_SECONDS:
                return
            # Without any time in flight, the kernel does not count it.
            is_fast = 0 < sending < new_sent / MIN_RATE
            is_limited = is_fast and busy > sending * new_plain / new_sent
            self.is_paused = is_limited and self._was_limited  # one period may be a burst
            self._was_limited = is_limited
            self._resume_at = plain + PAUSE_PERIODS * new_plain
        self._start = _Reading(plain, sent, times)

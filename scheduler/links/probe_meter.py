"""The sending end of a probe: frames that a server echoes, and the rate that they reach. No I/O.

The echo loads both directions, as pushes and sums do, so the rate is that of the slower one.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median
from typing import Final, NamedTuple

CONNECT_TIMEOUT: Final = 2.5  # seconds for the handshake, which takes about nine round trips
MAX_SECONDS: Final = 1.5  # of sending
PROBE_TIMEOUT: Final = CONNECT_TIMEOUT + MAX_SECONDS + 0.5
"""Seconds after which the server and the coordinator give up a probe."""

MIN_TRIPS: Final = 24  # round trips that a probe lasts at least, so that TCP leaves its slow start
COUNTED: Final = (0.3, 0.9)
"""The part of a probe that counts. A shaped link begins with a burst, and probes that share a link
do not begin and end together."""

SMALLEST_FRAME: Final = 16 << 10
LARGEST_FRAME: Final = 1 << 20
FRAMES: Final = 32  # in a window, as far as these sizes allow
MAX_WINDOW: Final = FRAMES * LARGEST_FRAME
QUEUE_SECONDS: Final = 0.015  # the window grows until frames wait for this long
MIN_POINTS: Final = 4  # arrivals that give a slope
MIN_BYTES: Final = 512 << 10  # for a reliable slope, since a shaped link passes 64 KiB at a time
SLOW_SECONDS: Final = 0.4  # up to which a probe is prolonged to count that many bytes
SHORT_TIMEOUT: Final = 20.0  # seconds; a job with a shorter timeout uses brief probes
BRIEF_SECONDS: Final = 0.11  # the duration of a brief probe, which does not wait for MIN_BYTES
BUSY: Final = 0.6  # fraction of the time from which a thread, and not the link, may be the limit


def fit_probe(seconds: float, timeout: float) -> float:
    """Return a probe's duration, shortened if the job's timeout is short. 0 means no timeout."""
    if 0 < timeout < SHORT_TIMEOUT and seconds < SLOW_SECONDS:
        return BRIEF_SECONDS
    return seconds


class _Point(NamedTuple):
    time: float
    nbytes: int


class ProbeMeter:
    """Paces a probe that begins at ``now`` and lasts about ``seconds``."""

    def __init__(self, seconds: float, now: float) -> None:
        self.start = now
        self._seconds = seconds
        self._min_bytes = MIN_BYTES if seconds > BRIEF_SECONDS else 0
        self._window = 4 * SMALLEST_FRAME
        self._frames: deque[_Point] = deque()  # those in flight, with the time of sending
        self._in_flight = self._echoed = 0
        self._trip = math.inf
        self._points: list[_Point] = []

    @property
    def end(self) -> float:
        """When to call ``is_over``."""
        return self.start + min(max(self._seconds, MIN_TRIPS * self._trip), MAX_SECONDS)

    def is_over(self, now: float) -> bool:
        """Return whether the probe is over. One with too few echoes is prolonged instead."""
        if now < self.end:
            return False
        points, elapsed = self._list_counted(), now - self.start
        if len(points) < MIN_POINTS:
            self._seconds = 2 * elapsed
        elif points[-1].nbytes - points[0].nbytes < self._min_bytes and elapsed < SLOW_SECONDS:
            self._seconds = min(2 * elapsed, SLOW_SECONDS)
        return now >= self.end

    def take_frame(self, now: float) -> int:
        """Return the size of a frame to send now, or 0 if the window is full."""
        if self._in_flight >= self._window:
            return 0
        size = max(self._window // FRAMES, SMALLEST_FRAME)
        self._frames.append(_Point(now, size))
        self._in_flight += size
        return size

    def record_echo(self, other_bytes: int, now: float) -> None:
        """Count the echo of the oldest frame.

        ``other_bytes`` is the server's count of the pushes that it has received over its link.
        """
        if not self._frames:
            return
        sent, size = self._frames.popleft()
        self._in_flight -= size
        self._echoed += size
        self._trip = min(self._trip, now - sent)
        if now - sent < 2 * self._trip + QUEUE_SECONDS:
            self._window = min(self._window + size, MAX_WINDOW)
        if self._points and self._points[-1].time == now:
            self._points.pop()
        self._points.append(_Point(now, self._echoed + other_bytes))

    def compute_rate(self) -> float:
        """Return the bytes/s of the server's link in each direction.

        It is a median of slopes, since echoes arrive in a heap after either process has paused.
        """
        points = self._list_counted()
        if len(points) < MIN_POINTS:
            return max(self._echoed, SMALLEST_FRAME) / (self.end - self.start)
        spans = zip(points, points[len(points) // 2 :], strict=False)
        return median((b.nbytes - a.nbytes) / (b.time - a.time) for a, b in spans)

    def _list_counted(self) -> list[_Point]:
        first, last = (self.start + part * (self.end - self.start) for part in COUNTED)
        return [point for point in self._points if first <= point.time <= last]

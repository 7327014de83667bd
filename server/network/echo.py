"""Echo: the server's end of a probe, which returns each frame to the worker (F8)."""

from __future__ import annotations

import hmac
import math
from collections.abc import Callable, Mapping
from typing import Final

from gradsum.errors import ProtocolError
from gradsum.proto import data
from gradsum.proto.data import Frame, Header
from gradsum.scheduler.links.probe_meter import LARGEST_FRAME, PROBE_TIMEOUT

BUSY_INTERVAL: Final = 0.02  # seconds between two readings of the busy time


class Echo:
    """Admits the one probe that the coordinator has announced last, until its deadline.

    ``counters`` are the engine's. ``read_busy`` returns the seconds for which this process has been
    limited by a processor.
    """

    def __init__(self, counters: Mapping[str, int], read_busy: Callable[[], float]) -> None:
        self.deadline = -math.inf
        self._counters = counters
        self._read_busy = read_busy
        self._token = b""
        self._busy_before: float | None = None
        self._busy = self._reading_due = 0.0

    def expect(self, token: bytes, now: float) -> None:
        """Allow the holder of ``token`` to probe this server."""
        self._token, self.deadline = token, now + PROBE_TIMEOUT
        self._busy_before, self._reading_due = None, now

    def admits(self, token: bytes, now: float) -> bool:
        """Return whether a connection with this token is the expected probe."""
        return now < self.deadline and hmac.compare_digest(token, self._token)

    def answer(self, frame: Frame, now: float) -> Frame:
        """Return the echo of a frame, or raise ProtocolError if the probe exceeds a limit."""
        length = frame.header.length
        if length > LARGEST_FRAME or frame.saved or now >= self.deadline:
            raise ProtocolError(
                f"a probe may send plain frames of {LARGEST_FRAME} bytes for {PROBE_TIMEOUT:g} s, "
                f"but has exceeded that with {frame.header}"
            )
        if now >= self._reading_due:
            self._reading_due, busy = now + BUSY_INTERVAL, self._read_busy()
            if self._busy_before is None:
                self._busy_before = busy
            self._busy = busy - self._busy_before
        pushed = self._counters["bytes_in"] - self._counters["bytes_in_shared"]
        header = Header(data.SUM, 0, 0, int(1000 * self._busy), pushed, 0, 0, 0, length, 0, 0, b"")
        return Frame(frame.peer, header, frame.payload)

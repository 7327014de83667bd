"""Per-connection rate limits, so that a flood costs other jobs only the time to read it.

Excess messages are dropped before they are decoded. Members retry unanswered requests.
"""

from __future__ import annotations

from typing import Final

RATE: Final = 16 << 20  # sustained bytes per second
BURST: Final = 64 << 20  # bucket capacity in bytes
MESSAGE_OVERHEAD: Final = 2 << 10  # bytes charged per message on top of its size
SWEEP_THRESHOLD: Final = 1024  # tracked connections above which idle ones are dropped


class ConnectionLimits:
    """Rate-limits incoming messages with one token bucket per connection."""

    def __init__(self) -> None:
        self._full: dict[bytes, float] = {}  # when the bucket will be full again
        self._sweep = SWEEP_THRESHOLD

    def admits(self, peer: bytes, size: int, now: float) -> bool:
        """Charge ``size`` bytes to a connection. Return False if that exceeds its rate limit."""
        full = max(self._full.get(peer, now), now) + (size + MESSAGE_OVERHEAD) / RATE
        if full - now > BURST / RATE:
            return False
        self._full[peer] = full
        if len(self._full) > self._sweep:
            self._full = {peer: moment for peer, moment in self._full.items() if moment > now}
            self._sweep = max(SWEEP_THRESHOLD, 2 * len(self._full))
        return True

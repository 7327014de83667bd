"""The loop of every wait for something that cannot wake the thread, such as a device or a store."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Final

# A pause is this share of the time that has passed, so it prolongs a wait by at most as much.
_PAUSE_SHARE: Final = 1 / 8


def poll(timeout: float, longest_pause: float = 0.001) -> Iterator[float]:
    """Yield once for each attempt, with growing pauses in between, until a timeout has passed.

    The first attempt is always made, and at once. The loop ends by itself only at the timeout::

        for _ in poll(timeout):
            if event.done():
                return
            session.check()
        raise StallTimeout(...)

    Args:
        timeout: Seconds from the first attempt, after which no further pause begins.
        longest_pause: Seconds at which the pauses stop growing.

    Yields:
        The seconds since the first attempt.
    """
    start = time.monotonic()
    yield 0.0
    while (waited := time.monotonic() - start) < timeout:
        time.sleep(min(waited * _PAUSE_SHARE, longest_pause))
        yield time.monotonic() - start

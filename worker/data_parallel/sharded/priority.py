"""Lets a rank's gathers go before its scatters, since the GPU waits only for the gathers."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

PATIENCE: Final = 0.05
"""The seconds after which a gather that makes no progress stops holding scatters back. It may be
waiting for a rank that waits for one of them."""


class GatherPriority:
    """Holds scatters back while a gather advances. Each rank decides alone."""

    def __init__(self) -> None:
        self._gathers = 0
        self._deadline = 0.0
        self._ended = threading.Condition()

    @contextmanager
    def track_gather(self) -> Iterator[None]:
        """Mark a gather as running. It holds nothing back while it waits for its input."""
        with self._ended:
            self._gathers += 1
        try:
            yield
        finally:
            with self._ended:
                self._gathers -= 1
                self._deadline = 0.0
                self._ended.notify_all()

    def reserve_link(self) -> None:
        """Hold scatters back for a moment, if a gather is running."""
        with self._ended:
            if self._gathers:
                self._deadline = time.monotonic() + PATIENCE

    def wait_for_link(self) -> None:
        """Block until that gather has ended or stalled."""
        with self._ended:
            while (left := self._deadline - time.monotonic()) > 0:
                self._ended.wait(left)

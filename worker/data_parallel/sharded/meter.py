"""Measures where the time of a rank's all-gathers and reduce-scatters goes."""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

Activity = Literal["script", "device", "exchange", "receive", "yield"]
"""What a thread is doing. Activities nest.

- script: A thread of the script is in a call, or waits for one.
- device: It waits for the GPU, mostly for the script's earlier kernels.
- exchange: It encodes, sends, receives and adds pieces.
- receive: It waits for a message of another rank, and decrypts it.
- yield: A scatter in the background waits for a gather.
"""


class Meter:
    """Adds up the seconds of each activity, on any thread."""

    def __init__(self) -> None:
        self.seconds: defaultdict[Activity, float] = defaultdict(float)
        self._lock = threading.Lock()

    @contextmanager
    def measure(self, activity: Activity) -> Iterator[None]:
        """Count the time of a block."""
        start = time.monotonic()
        try:
            yield
        finally:
            with self._lock:
                self.seconds[activity] += time.monotonic() - start

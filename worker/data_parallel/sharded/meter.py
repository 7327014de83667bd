"""Measures where the time of a rank's all-gathers and reduce-scatters goes."""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Container, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, Literal

from gradsum.proto.transport.descriptors import borrow_socket
from gradsum.scheduler.coordinator.status.network_traffic import (
    SHARDS_HOST,
    SHARDS_SENDING,
    SHARDS_WAITED,
)
from gradsum.system.process_work import list_sockets, read_sending_seconds

Activity = Literal["script", "device", "exchange", "receive", "yield", "confirm"]
"""What a thread is doing. Activities nest.

- script: A thread of the script is in a call, or waits for one.
- device: It waits for the GPU, mostly for the script's earlier kernels.
- exchange: It encodes, sends, receives and adds pieces.
- receive: It waits for a message of another rank, and decrypts it.
- yield: A scatter in the background waits for a gather.
- confirm: A thread confirms a gather that has returned. Its waits do not count.
"""

_LINK_INTERVAL: Final = 0.1  # seconds between two readings of the connections
_SEARCH_INTERVAL: Final = 256  # readings between two searches for connections, fewer at the start


class Links:
    """This process's TCP connections to the addresses ``remote``. Some are dialed on demand."""

    def __init__(self, remote: Container[tuple[str, int]]) -> None:
        self._remote, self._readings = remote, 0
        self._seconds: dict[tuple[int, object], float] = {}  # by descriptor and address

    def take_seconds(self) -> float:
        """Return how long data was in flight to the busiest address since the last call."""
        gains: defaultdict[object, float] = defaultdict(float)
        for (descriptor, address), before in list(self._seconds.items()):
            now = self._seconds[descriptor, address] = read_sending_seconds(descriptor)
            gains[address] += max(now - before, 0.0)
        self._readings += 1
        if self._readings.bit_count() == 1 or self._readings % _SEARCH_INTERVAL == 0:
            for descriptor in list_sockets().values():
                with suppress(OSError), borrow_socket(descriptor) as connection:
                    if (address := connection.getpeername()[:2]) in self._remote:
                        self._seconds[descriptor, address] = read_sending_seconds(descriptor)
        return max(gains.values(), default=0.0)


class Meter:
    """Keeps the seconds of a rank's calls in ``notes``. Threads that overlap count once.

    A wait for a message may be one for a late rank, so the link's time comes from the kernel.

    Args:
        remote: The hosts and ports of the ranks on other machines.
    """

    def __init__(self, notes: dict[str, Any], remote: Container[tuple[str, int]]) -> None:
        notes.update({SHARDS_WAITED: 0.0, SHARDS_HOST: 0.0, SHARDS_SENDING: 0.0})
        self._notes = notes
        self._stacks: dict[int, tuple[Activity, ...]] = {}  # by thread
        self._changed = self._links_read = time.monotonic()
        self._stalled = 0.0  # seconds in which the script waited and all exchanges received
        self._lock = threading.RLock()  # a signal handler may make a call
        self._links = Links(remote)

    @contextmanager
    def measure(self, activity: Activity) -> Iterator[None]:
        """Count the time of a block."""
        thread = threading.get_ident()
        outer = self._stacks.get(thread, ())
        self._switch(thread, (*outer, activity))
        stalled, ran = self._stalled, time.thread_time() if activity == "receive" else 0.0
        try:
            yield
        finally:
            with self._lock:
                self._switch(thread, outer)
                if activity == "receive":
                    decrypting = max(min(time.thread_time() - ran, self._stalled - stalled), 0.0)
                    self._notes[SHARDS_HOST] += decrypting
                    self._stalled -= decrypting

    def _switch(self, thread: int, stack: tuple[Activity, ...]) -> None:
        with self._lock:
            now = time.monotonic()
            seconds, self._changed = now - self._changed, now
            self._count_waiting(seconds)
            if stack:
                self._stacks[thread] = stack
            else:
                self._stacks.pop(thread, None)
            if now > self._links_read + _LINK_INTERVAL:
                seconds, self._links_read = now - self._links_read, now
                self._notes[SHARDS_SENDING] += min(self._links.take_seconds(), seconds)

    def _count_waiting(self, seconds: float) -> None:
        """Attribute ``seconds`` in which no thread has changed its activity."""
        is_waiting, running = False, set()
        for stack in list(self._stacks.values()):
            if stack[0] == "confirm":
                continue
            is_waiting |= "script" in stack and stack[-1] != "device"
            running.add(stack[-1])
        if not is_waiting:
            return
        if "device" in running and running.isdisjoint(("exchange", "receive")):
            return  # the GPU still computes the gradients of the awaited scatter
        self._notes[SHARDS_WAITED] += seconds
        if "receive" in running and "exchange" not in running:
            self._stalled += seconds
        else:
            self._notes[SHARDS_HOST] += seconds

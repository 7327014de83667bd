"""Decides when torch's cache of pinned memory is emptied.

Torch keeps every dropped buffer pinned, for the next allocation of its size. Freeing one waits for
all kernels of the GPU, without a deadline, and can hold up other threads' calls of the driver. An
NCCL kernel may in turn wait for a rank that waits for those threads. So the cache is emptied

- only for a large amount, and after each time half as often;
- only by one of the program's threads, outside the capture of a graph;
- only after the device has become idle, which is awaited with a deadline.

Periods are counted in sums, so a pause of the program makes no buffer look unused.
"""

from __future__ import annotations

import threading
import weakref
from collections import defaultdict
from contextlib import suppress
from typing import Final

import torch

from gradsum.worker.compat.host_allocator import find_cache_emptier
from gradsum.worker.tensors import accelerators

FIRST_PERIOD: Final = 128  # sums
LONGEST_PERIOD: Final = 1 << 16
LEAST_BYTES: Final = 64 << 20
IDLE_TIMEOUT: Final = 5.0  # seconds


class HostCache:
    """Counts the sums of this process, and the pinned buffers that it has dropped."""

    def __init__(self) -> None:
        self._period = self._remaining = FIRST_PERIOD
        self._dropped: defaultdict[int, list[int]] = defaultdict(list)  # sizes, by size
        self._waiter: threading.Thread | None = None
        self._lock = threading.Lock()

    def track(self, host: torch.Tensor) -> None:
        """Record a new buffer, which torch takes from its cache if that has one of this size."""
        with self._lock:
            dropped = self._dropped[host.numel()]
            del dropped[-1:]
        weakref.finalize(host, dropped.append, host.numel())  # a finalizer must not take the lock

    def count_sum(self) -> bool:
        """Count a sum. Return True if a period ends with it, which only the program's sums do."""
        with self._lock:
            self._remaining -= 1
            if self._remaining > 0 or threading.current_thread().name.startswith("gradsum-"):
                return False
            self._remaining = self._period
            return True

    def is_worth_emptying(self, unused: int) -> bool:
        """Return whether enough memory would be freed after ``unused`` more bytes are dropped."""
        with self._lock:
            return unused + sum(map(sum, self._dropped.values())) >= LEAST_BYTES

    def prepare(self, device: torch.device) -> bool:
        """Wait until the device is idle, and return whether ``empty`` may be called now."""
        module = accelerators.get_module(device.type)
        is_waiting = self._waiter is not None and self._waiter.is_alive()
        if is_waiting or accelerators.is_capturing(device):
            return False
        self._period = self._remaining = min(2 * self._period, LONGEST_PERIOD)
        if find_cache_emptier(device.type) is None:
            return True  # other allocations can still use what is dropped
        is_idle = threading.Event()

        def wait() -> None:
            with suppress(RuntimeError):  # the program's next call reports it
                module.set_device(device)
                module.synchronize(device)
                is_idle.set()

        self._waiter = threading.Thread(target=wait, name="gradsum-idle", daemon=True)
        self._waiter.start()
        self._waiter.join(IDLE_TIMEOUT)
        return is_idle.is_set()

    def empty(self, device: torch.device) -> None:
        """Return the dropped buffers to the system, if torch can."""
        with self._lock:
            for dropped in self._dropped.values():
                dropped.clear()
        if empty := find_cache_emptier(device.type):
            empty()

"""What a real machine would charge this process for: bytes copied, bytes held, and waits."""

import collections
import contextlib
import functools
import os
import threading
from pathlib import Path
from typing import NamedTuple

import torch

from tests.device import simulator

waits = collections.Counter()
"""The waits of the program's threads for other threads, by site. See ``watch``."""

_shared_peak = [0]


class Costs(NamedTuple):
    """Bytes. Copies exclude those of NCCL's stand-in, and peaks are those since ``reset_peaks``.

    Shared memory is measured only by ``read``, which suffices since it is kept for a minute.
    """

    to_device: int
    to_host: int
    pinned: int
    pinned_peak: int
    shared: int
    shared_peak: int
    device_peak: int


def read():
    """Return the costs so far, with the peak of the current device."""
    lib, shared = simulator.lib, measure_shared()
    bus, pinned = (lib.sim_bus(0), lib.sim_bus(1)), (lib.sim_pinned(), lib.sim_pinned_peak())
    return Costs(*bus, *pinned, shared, _shared_peak[0], simulator.module.max_memory_allocated())


def reset_peaks():
    simulator.lib.sim_reset_pinned_peak()
    simulator.module.reset_peak_memory_stats()
    _shared_peak[0] = 0


def count_waits():
    """Return how often the program's threads have waited, for the device or for another thread."""
    return waits.total() + sum(n for site, n in simulator.syncs.items() if "gradsum-" not in site)


def measure_shared():
    """Return the bytes in the memfds that this process writes. Their readers are not charged."""
    maps = map(str.split, Path("/proc/self/maps").read_text().splitlines())
    own = {int(each[4]) for each in maps if each[1] == "rw-s" and "memfd:" in each[-2]}
    sizes = {}
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # it has been closed meanwhile
            found = os.stat(f"/proc/self/fd/{name}")
            if found.st_ino in own and "memfd:" in os.readlink(f"/proc/self/fd/{name}"):
                sizes[found.st_ino] = 512 * found.st_blocks
    _shared_peak[0] = max(_shared_peak[0], sum(sizes.values()))
    return sum(sizes.values())


def _count(owner, name, would_block):
    original = getattr(owner, name)

    @functools.wraps(original)
    def counted(self, *args, **options):
        thread = threading.current_thread().name
        if not thread.startswith(("gradsum-", "sim-")) and would_block(self):
            waits[f"{simulator.find_site()} on {thread}: {owner.__name__}.{name}"] += 1
        return original(self, *args, **options)

    setattr(owner, name, counted)


@functools.cache
def watch():
    """Begin to count ``waits``: for a sum, a future, or a condition, event, semaphore or queue.

    Waits within torch's C++ code, such as DDP's at the end of a backward pass, are not seen.
    """
    from gradsum.worker.protocol.handle import Handle

    _count(Handle, "wait", lambda handle: not handle.done())
    _count(torch.futures.Future, "wait", lambda future: not future.done())
    _count(threading.Condition, "wait", lambda condition: True)

"""Selection of the slice size from the measured rate. No I/O.

A sum leaves its server when the copies of all senders have arrived. Each transfer loses that time
once, and an urgent slice waits for about twice as long. Each slice also costs CPU time.
"""

from __future__ import annotations

import math
from typing import Final

COPIES_SECONDS: Final = 0.010  # that all senders' copies of a slice may take on a link
COPIES_BYTES: Final = 300_000  # that they may have on a slower link
SLICE_SECONDS: Final = 0.0002  # of CPU time for a slice; it should take no less on a link
THREAD_SECONDS: Final = 0.005  # that a busy thread spends on a slice, so that mostly bytes cost it

BUSY: Final = 0.95  # load from which processors, and not links, limit a machine
LOADED: Final = 0.7  # load from which smaller slices would make them the limit
SATURATED: Final = 0.85  # fraction of the transfers' time from which a thread is busy
BUSY_FACTOR: Final = 4  # by which a slice may then take longer
BURST_FACTOR: Final = 2  # the same if the rate is that of short bursts, which understates a link
LOADED_FACTOR: Final = 2  # the same on a loaded machine, for slices that would otherwise shrink
SITE_FACTOR: Final = 2  # the same in a site, where a slice costs CPU time on two networks
PUSHED_PART: Final = 0.5  # of a link's probed rate that is left for pushes beside a server's sums
PROBED_FACTOR: Final = 2  # by which that may raise a measured rate; the link may have slowed down
HYSTERESIS: Final = 1.6  # factor from which another size is worth a fence

SMALLEST: Final = 16 << 10
LARGEST: Final = 4 << 20
START: Final = 256 << 10  # bytes of a slice until links are measured
LARGEST_START: Final = 2 << 20  # the same if probes have found fast links
ASSUMED_STEP: Final = 25 << 20  # bytes of a step until tensors are known: one bucket of DDP
LOCAL: Final = 16 << 20  # bytes of a slice in shared memory, where only the work per slice counts


def compute_slice_size(
    rate: float,
    senders: int,
    nbytes: float,
    *,
    servers: int = 1,
    link: float = 0.0,
    busy: bool = False,
    busy_thread: bool = False,
    bursts: bool = False,
    ratio: float = 1.0,
) -> float:
    """Return the best slice size in bytes, before rounding.

    Args:
        rate: The bytes/s at which a sender pushes.
        senders: The number of workers and relays that push to the servers.
        nbytes: The bytes that each of them pushes in a step.
        servers: The number of servers, each of which has slices in the window.
        link: The bytes/s of all senders of a machine together, if it has several.
        busy: Whether the processors limit that rate.
        busy_thread: Whether one thread limits it, on a machine with idle cores.
        bursts: Whether it was measured in short bursts.
        ratio: The fraction of those bytes that condensing leaves on the link, where ``rate`` holds.
    """
    factor = BURST_FACTOR if bursts else BUSY_FACTOR if busy else 1
    copies, link = max(senders, servers), max(link, rate)
    # Each sender has a window of its own, so the copies count at its own rate.
    size = factor * max(rate * COPIES_SECONDS / copies, link * SLICE_SECONDS)
    size = max(size, COPIES_BYTES / senders)
    if busy_thread:
        size, factor = max(size, rate * THREAD_SECONDS), BUSY_FACTOR
    # At this size, the time for one slice's copies equals the CPU time for all slices of a step.
    balanced = factor * math.sqrt(SLICE_SECONDS * nbytes * ratio * link / copies)
    return max(min(min(size, balanced) / ratio, LARGEST), SMALLEST)


def compute_site_slice_size(
    uplink: float, sites: int, nbytes: float, *, busy: bool, ratio: float
) -> float:
    """Return the same for a job with sites, from each of which one copy leaves at ``uplink``."""
    usual = min(SITE_FACTOR * compute_slice_size(uplink, sites, nbytes, ratio=ratio), LARGEST)
    return max(usual, compute_slice_size(uplink, sites, nbytes, busy=busy, ratio=ratio))


def choose_first_size(probed: float, machines: int) -> int:
    """Return the slice size of a job's first plan, for links of ``probed`` bytes/s."""
    size = round_slice_size(compute_slice_size(probed, max(machines, 1), ASSUMED_STEP))
    return min(max(size, START), LARGEST_START)


def compute_headroom(measured: float, probed: float) -> float:
    """Return the factor by which a machine could push faster, if only its link limited it."""
    return min(max(PUSHED_PART * probed / measured, 1.0), PROBED_FACTOR)


def round_slice_size(nbytes: float) -> int:
    """Return the nearest power of two."""
    return 1 << round(math.log2(nbytes))


def is_similar(one: float, other: float) -> bool:
    """Return whether two sizes or rates differ by too little to be worth a change of slices."""
    return other / HYSTERESIS < one < other * HYSTERESIS

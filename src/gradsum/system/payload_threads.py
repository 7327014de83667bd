"""Turns the setting ``payload_threads`` into a number of threads for one process."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from gradsum.system import machine_limits

if TYPE_CHECKING:
    from gradsum.settings.table import Settings

MAX_THREADS: Final = 3
"""With more, the protocol's thread is the limit."""

OFFER_VARIABLE: Final = "_GRADSUM_PAYLOAD_THREADS"
"""What ``auto`` means on this machine, from the launcher that has planned its processes."""


def share_cores(cores: float, workers: int, daemons: int) -> int:
    """Return the payload threads that fit for each worker, server and busy relay shard.

    Each script keeps a core, and ZeroMQ and Linux a quarter of all. A protocol's thread waits while
    its payload threads work, so it needs no core beside them, and a single one would gain nothing.
    """
    free = cores * 3 / 4 - workers
    threads = int(min(free / max(workers + daemons, 1), MAX_THREADS))
    return threads if threads > 1 else 0


def count_payload_threads(
    settings: Settings, *, is_worker: bool, shards: int = 1, is_for_sums: bool = False
) -> int:
    """Return how many payload threads this process starts.

    Args:
        shards: For a server or relay, the number of processes that its command runs.
        is_for_sums: Whether they serve a worker's connections to servers, which need cores too.
    """
    if settings.payload_threads is not None:
        return settings.payload_threads
    cores, offer = machine_limits.cores(), os.environ.get(OFFER_VARIABLE, "")
    if offer.isdecimal():  # this process may be confined to fewer cores than its launcher
        threads = min(int(offer), share_cores(cores, int(is_worker), int(not is_worker)))
    elif is_worker:  # a server or relay may run beside it
        threads = share_cores(cores, settings.local_size, 1)
    else:
        threads = share_cores(cores, 0, shards)
    if is_worker and settings.carries_shards and not is_for_sums:
        # Shards go directly between workers, so the servers and relays leave their cores idle.
        return max(threads, share_cores(cores, settings.local_size, 0))
    return threads

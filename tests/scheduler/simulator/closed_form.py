"""The simulator's shares, for a server on every machine and sums of the size of pushes.

Each machine gets what its link of B bytes/s carries in the same time T. With the share w, a CPU
machine carries T*B = n*w, and a worker's machine T*B = 1 + (n-2)*w.

Jobs use ``placement.balance``, which agrees except in the last bits. Those break ties in the
placement of slices, so using it here would change the simulator's results by some percent.
"""

from __future__ import annotations

from collections.abc import Sequence


def shares(
    workers: Sequence[float], extras: Sequence[float]
) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Return the optimal fractions of all bytes to sum on each worker and server-only machine.

    ``workers`` and ``extras`` are the link rates of these two kinds of machine.
    """
    n = len(workers)
    if n == 1:
        own, extra = [float(not extras)], list(extras)
    else:
        time = _time(workers, extras)
        extra = [time * rate / n for rate in extras]
        if n == 2:  # a worker's link load does not depend on its share, so split by link rate
            own = [max(1 - sum(extra), 0.0) * rate / sum(workers) for rate in workers]
        else:
            own = [max(time * rate - 1, 0.0) / (n - 2) for rate in workers]
    whole = sum(own) + sum(extra)
    return tuple(part / whole for part in own), tuple(part / whole for part in extra)


def _time(workers: Sequence[float], extras: Sequence[float]) -> float:
    """Return the minimum time in seconds to sum one byte from every worker."""
    n, floor = len(workers), 1 / min(workers)  # every worker's own pushes
    if n == 2:
        return floor
    parts = sum(extras) / n + sum(workers) / (n - 2)
    return max((1 + n / (n - 2)) / parts, floor)

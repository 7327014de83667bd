"""Placement: the share of bytes that each server carries, on workers' and on CPU machines.

For n worker machines and k <= n further CPU machines with equal links, and D = n^2 + kn - 2k, a CPU
server carries 2(n-1)/D of the bytes and a co-located one (n-k)/D (BytePS, section 3). k = 0 is an
all-reduce and k = n a pure parameter server, so neither needs a mode of its own. For k > n
co-located servers would only slow down the machine they share, so they carry nothing.

With unequal links of B_h bytes/s each machine gets what its link can carry in the same time T. A
CPU machine with the share w carries n copies of it: T*B = n*w. A worker's machine carries what it
pushes to others and n - 1 copies of its own share: T*B = 1 + (n-2)*w. All shares sum to 1.

That closed form assumes a server on every machine, and sums of the size of pushes. ``balance``
searches for T without these assumptions. With sums s times as large, a CPU machine sends n*w*s,
and a worker's machine sends 1 - w + (n-1)*w*s and receives (n-1)*w + (1-w)*s.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from math import inf
from typing import Final

BISECTIONS: Final = 40
NEGLIGIBLE: Final = 0.02  # a share below this fraction of the largest one is rounded to none


def weights(
    worker_hosts: Sequence[str],
    server_hosts: Sequence[str],
    rates: Mapping[str, float] | None = None,
) -> tuple[float, ...]:
    """Return the fraction of all bytes that each server should sum, in the order given.

    A server on a worker's host is co-located; any other host is a CPU machine. Servers on one
    machine split its share equally. ``rates`` are the hosts' link rates in any unit, equal by
    default.
    """
    homes, extras = _machines(worker_hosts, server_hosts)
    given = rates or dict.fromkeys((*homes, *extras), 1.0)
    own, extra = shares([given[host] for host in homes], [given[host] for host in extras])
    parts = dict(zip((*homes, *extras), (*own, *extra), strict=True))
    shards = Counter(server_hosts)
    raw = [parts[host] / shards[host] for host in server_hosts]
    total = sum(raw)
    if total <= 0:
        return tuple(1.0 / len(server_hosts) for _ in server_hosts)
    return tuple(weight / total for weight in raw)


def slowest(
    worker_hosts: Sequence[str],
    server_hosts: Sequence[str],
    rates: Mapping[str, float],
    parts: Sequence[float],
    sum_ratio: float = 1.0,
) -> float:
    """Return the seconds per gradient byte on the bottleneck link.

    ``parts`` are the servers' shares in the order given, and ``rates`` the hosts' link rates in
    bytes/s. A sum has ``sum_ratio`` times the bytes of a push.
    """
    homes, extras = _machines(worker_hosts, server_hosts)
    carried = dict.fromkeys((*homes, *extras), 0.0)
    for host, part in zip(server_hosts, parts, strict=True):
        carried[host] += part
    return max(
        (fixed + slope * part) / rates[host]
        for host, part in carried.items()
        for fixed, slope in _list_loads(len(homes), host not in extras, sum_ratio)
    )


def balance(
    homes: Sequence[str],
    hosts: Sequence[str],
    rates: Mapping[str, float],
    sum_ratio: float = 1.0,
    processors: Mapping[str, float] | None = None,
) -> dict[str, float]:
    """Return the shares of ``hosts`` with which the slowest machine finishes first.

    Args:
        homes: The distinct machines that run workers.
        hosts: The distinct machines that run servers.
        rates: The bytes/s of each machine's link, in each direction.
        sum_ratio: The bytes of a sum, divided by those of a push.
        processors: The bytes/s of pushes that a machine's servers can sum, where that is a limit.
    """
    n, limits, is_home = len(homes), processors or {}, set(homes).__contains__
    if n == 1 and homes[0] in hosts:  # no byte has to leave the machine
        return {host: float(host == homes[0]) for host in hosts}

    def find_ranges(time: float) -> list[tuple[float, float]]:
        """Return the least and the most that each host can sum in that time."""
        ranges = []
        for host in hosts:
            least, most = 0.0, min(time * limits[host] / n, 1.0) if host in limits else 1.0
            for fixed, slope in _list_loads(n, is_home(host), sum_ratio):
                room = time * rates[host] - fixed
                if slope > 0:
                    most = min(most, room / slope)
                elif slope < 0:
                    least = max(least, room / slope)
                elif room < 0:
                    most = -1.0
            ranges.append((least, most))
        return ranges

    def is_enough(time: float) -> bool:
        ranges = find_ranges(time)
        is_valid = all(least <= most for least, most in ranges)
        return is_valid and sum(r[0] for r in ranges) <= 1 <= sum(r[1] for r in ranges)

    others = set(homes).difference(hosts)
    low = max((max(sum_ratio, 1.0) / rates[home] for home in others), default=0.0)
    high = low + 2 * n * max(sum_ratio, 1.0) / min(
        *(rates[h] for h in hosts), *limits.values(), inf
    )
    for _ in range(BISECTIONS):
        middle = (low + high) / 2
        low, high = (low, middle) if is_enough(middle) else (middle, high)
    ranges = find_ranges(high)
    needed, possible = (sum(each) for each in zip(*ranges, strict=True))
    part = (1 - needed) / (possible - needed) if possible > needed else 0.0
    found = [least + part * (most - least) for least, most in ranges]
    smallest = NEGLIGIBLE * max(found)
    found = [share if share >= smallest else 0.0 for share in found]
    total = sum(found)
    return {host: share / total for host, share in zip(hosts, found, strict=True)}


def _list_loads(n: int, is_home: bool, sum_ratio: float) -> tuple[tuple[float, float], ...]:
    """Return what a machine sends and receives: each without a share, and per unit of share."""
    if is_home:
        return (1.0, (n - 1) * sum_ratio - 1), (sum_ratio, n - 1 - sum_ratio)
    return (0.0, n * sum_ratio), (0.0, n)


def compare_with_ring(worker_hosts: Sequence[str], server_hosts: Sequence[str]) -> float:
    """Return a layout's speed relative to a ring of its several worker hosts, on equal links."""
    n, rates = len(set(worker_hosts)), dict.fromkeys((*worker_hosts, *server_hosts), 1.0)
    parts = weights(worker_hosts, server_hosts)
    return 2 * (n - 1) / n / slowest(worker_hosts, server_hosts, rates, parts)


def _machines(
    worker_hosts: Sequence[str], server_hosts: Sequence[str]
) -> tuple[list[str], list[str]]:
    """Return the distinct hosts that run workers, and those that run only servers."""
    homes = list(dict.fromkeys(worker_hosts))
    return homes, [host for host in dict.fromkeys(server_hosts) if host not in homes]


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


def seconds(workers: Sequence[float], extras: Sequence[float], parts: Sequence[float]) -> float:
    """Return the time to sum one byte from every worker with shares ``parts``, co-located first."""
    n = len(workers)
    own, extra = parts[:n], parts[n:]
    loads = [(1 + (n - 2) * part) / rate for part, rate in zip(own, workers, strict=True)]
    loads += [n * part / rate for part, rate in zip(extra, extras, strict=True)]
    return max(loads)

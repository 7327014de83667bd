"""Placement: the share of bytes that each server carries, on workers' and on CPU machines.

For n worker machines and k <= n further CPU machines with equal links, and D = n^2 + kn - 2k, a CPU
server carries 2(n-1)/D of the bytes and a co-located one (n-k)/D (BytePS, section 3). k = 0 is an
all-reduce and k = n a pure parameter server, so neither needs a mode of its own. For k > n
co-located servers would only slow down the machine they share, so they carry nothing.

``balance`` finds these shares, and those of any other layout, by searching for the least time in
which all links carry their bytes. With the share w, and sums s times as large as pushes, a CPU
machine sends n*w*s. A worker's machine sends 1 - w + (n-1)*w*s and receives (n-1)*w + (1-w)*s.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from math import fsum, inf
from typing import Final

BISECTIONS: Final = 64
NEGLIGIBLE: Final = 1e-12  # a smaller share is a rounding error


def weights(worker_hosts: Sequence[str], server_hosts: Sequence[str]) -> tuple[float, ...]:
    """Return the fraction of all bytes that each server should sum on equal links.

    A server on a worker's host is co-located; any other host is a CPU machine. A single worker
    machine leaves the sums to the CPU machines, if there are any.
    """
    homes, extras = _machines(worker_hosts, server_hosts)
    hosts = extras if extras and len(homes) == 1 else list(dict.fromkeys(server_hosts))
    return divide_shares(balance(homes, hosts, dict.fromkeys(homes + extras, 1.0)), server_hosts)


def divide_shares(parts: Mapping[str, float], server_hosts: Sequence[str]) -> tuple[float, ...]:
    """Split each machine's share equally among its servers."""
    counts = Counter(server_hosts)
    return tuple(parts.get(host, 0.0) / counts[host] for host in server_hosts)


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
    n, limits, training = len(homes), processors or {}, set(homes)
    if not (homes and hosts):
        return {host: 1 / len(hosts) for host in hosts}
    if n == 1 and homes[0] in hosts:  # no byte has to leave the machine
        return {host: float(host == homes[0]) for host in hosts}
    kinds = {host: (host in training, rates[host], limits.get(host, inf)) for host in hosts}
    counts = Counter(kinds.values())

    def find_range(time: float, is_home: bool, rate: float, limit: float) -> tuple[float, float]:
        """Return the least and the most that a host can sum in that time."""
        least, most = 0.0, min(time * limit / n, 1.0)
        for fixed, slope in _list_loads(n, is_home, sum_ratio):
            room = time * rate - fixed
            if slope > 0:
                most = min(most, room / slope)
            elif slope < 0:
                least = max(least, room / slope)
            elif room < 0:
                most = -1.0
        return least, most

    def is_enough(time: float) -> bool:
        needed = possible = 0.0
        for kind, count in counts.items():
            least, most = find_range(time, *kind)
            if least > most:
                return False
            needed, possible = needed + count * least, possible + count * most
        return needed <= 1 <= possible

    size = max(sum_ratio, 1.0)
    low = max((size / rates[home] for home in training.difference(hosts)), default=0.0)
    high = low + 2 * n * size / min(min(rate, limit) for _, rate, limit in counts)
    for _ in range(BISECTIONS):
        middle = (low + high) / 2
        low, high = (low, middle) if is_enough(middle) else (middle, high)
    ranges = {host: find_range(high, *kind) for host, kind in kinds.items()}
    found = {host: least for host, (least, _) in ranges.items()}
    # Two workers' links carry the same with any share, so CPU machines relieve their processors.
    first = [host for host in hosts if n == 2 and host not in training]
    for group in (first, hosts):
        missing, room = 1 - fsum(found.values()), fsum(ranges[h][1] - found[h] for h in group)
        for host in group if room > 0 else ():
            found[host] += min(missing / room, 1.0) * (ranges[host][1] - found[host])
    found = {host: share if share > NEGLIGIBLE else 0.0 for host, share in found.items()}
    total = fsum(found.values())
    return {host: share / total for host, share in found.items()}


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

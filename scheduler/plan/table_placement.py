"""Chooses the servers of a hosted table, and the number of its partitions.

A table with P partitions has P *slots*, each with one server or vacant. Shard s belongs to slot
``s % P``, and its replicas to the following slots. A replacement server fills a vacant slot.
"""

from __future__ import annotations

import hashlib
import itertools
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

import numpy as np

from gradsum.proto.control import TableServerReport
from gradsum.proto.tables import SHARDS, TableSpec

MAX_PROBES: Final = 8
MIN_GAIN: Final = 1.05
"""The speedup for which a table is moved to another number of partitions."""


class Server(NamedTuple):
    """The random ID of a table server process, and its address."""

    id: str
    address: str


Slots = Sequence[Server | None]


def count_bytes(spec: TableSpec, partitions: int, replicas: int) -> int:
    """Return the most memory that a table needs on one of its servers."""
    return min(replicas * -(-SHARDS // partitions), SHARDS) * spec.shard_bytes


def choose_servers(
    reports: Sequence[TableServerReport], name: str, count: int, nbytes: int
) -> list[Server]:
    """Return up to ``count`` servers that have ``nbytes`` free, alternating between machines.

    The order depends on the table's name, so that several small tables use different servers.
    """
    by_host: dict[str, list[Server]] = defaultdict(list)
    for each in sorted(reports, key=lambda each: _hash(name, each.id)):
        hosted = by_host[each.host]
        if nbytes <= each.memory - each.used and (len(hosted) + 1) * nbytes <= each.available:
            hosted.append(Server(each.id, each.address))
    mixed = itertools.chain(*itertools.zip_longest(*by_host.values()))
    return list(filter(None, mixed))[:count]


def _hash(name: str, server: str) -> bytes:
    return hashlib.sha256(f"{name} {server}".encode()).digest()


def place_table(
    reports: Sequence[TableServerReport], spec: TableSpec, replicas: int, partitions: int | None
) -> list[Server]:
    """Return the slots of a new table, as many as possible by default. Empty if it does not fit."""
    for count in [partitions] if partitions else range(min(len(reports), SHARDS), replicas - 1, -1):
        servers = choose_servers(reports, spec.name, count, count_bytes(spec, count, replicas))
        if len(servers) == count:
            return servers
    return []


def replace_servers(
    reports: Sequence[TableServerReport],
    spec: TableSpec,
    replicas: int,
    slots: Slots,
    leaving: Collection[str],
) -> list[Server]:
    """Return the slots of a table without the servers ``leaving``. Empty if it does not fit.

    Unused servers take their slots and the vacant ones. Failing that, there are fewer partitions.
    """
    staying = [slot for slot in slots if slot and slot.id not in leaving]
    taken = {*leaving, *(server.id for server in staying)}
    unused = [report for report in reports if report.id not in taken]
    free = {report.id: min(report.memory - report.used, report.available) for report in reports}
    for count in range(len(slots), max(replicas, len(staying)) - 1, -1):
        nbytes = count_bytes(spec, count, replicas)
        growth = nbytes - count_bytes(spec, len(slots), replicas)
        if any(free.get(server.id, growth) < growth for server in staying):
            break
        heirs = choose_servers(unused, spec.name, count - len(staying), nbytes)
        if len(staying) + len(heirs) == count:
            revised = []
            for slot in slots:
                if slot is not None and slot in staying:
                    revised.append(slot)
                elif heirs:
                    revised.append(heirs.pop(0))
            return revised
    return []


def list_targets(slots: Slots, replicas: int, shard: int) -> list[str]:
    """Return the servers that should hold a shard. Reads go to the first."""
    servers = (slots[(shard + offset) % len(slots)] for offset in range(replicas))
    return [server.id for server in servers if server]


def choose_holders(
    targets: Sequence[str], holders: Sequence[str], replicas: int, lost: Collection[str] = ()
) -> tuple[str, ...]:
    """Return a shard's holders after a move. Former ones stay in the place of missing targets."""
    return tuple(each for each in dict.fromkeys([*targets, *holders]) if each not in lost)[
        :replicas
    ]


def search_partitions(measure: Callable[[int], float], candidates: Sequence[int]) -> int:
    """Return the fastest of the ascending ``candidates``, or the last unless another gains enough.

    If there are more than ``MAX_PROBES``, this measures a geometric series and fits Parallax's
    model of the step time, ``a + b / P + c * P``.
    """
    counts = np.array(candidates, np.float64)
    if len(candidates) <= MAX_PROBES:
        times = np.array([measure(count) for count in candidates])
    else:
        wanted = np.geomspace(counts[0], counts[-1], MAX_PROBES)
        probes = sorted({int(np.abs(counts - each).argmin()) for each in wanted})
        measured = np.array([measure(candidates[index]) for index in probes])
        terms = np.stack([np.ones_like(counts), 1 / counts, counts], axis=1)
        weighted = terms[probes] / measured[:, None]  # the noise is proportional to the time
        times = terms @ np.linalg.lstsq(weighted, np.ones(len(probes)), rcond=None)[0]
    best = int(times.argmin())
    return candidates[best if times[best] * MIN_GAIN < times[-1] else -1]

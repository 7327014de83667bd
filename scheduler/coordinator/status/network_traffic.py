"""Reads from heartbeats how many bytes have crossed the network, before and after condensing.

A counter of payload bytes has two siblings: ``NAME_plain`` counts the same payloads before
condensing, and ``NAME_shared`` the part of both that went through shared memory.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from gradsum.scheduler.links.tcp_ceilings import read_amount

SENT: Final = ("pushed", "bytes_out")  # by workers and servers; a relay has both
RECEIVED: Final = ("pulled", "bytes_in")
SUFFIXES: Final = ("", "_plain", "_shared")
BYTE_COUNTERS: Final = tuple(name + end for name in (*SENT, *RECEIVED) for end in SUFFIXES)

# What a worker reports with the setting ``collectives``, in bytes.
SHARDS_PLAIN: Final = "shards_plain"  # of the shards that it has sent to other machines
SHARDS_SENT: Final = "shards_sent"  # what those took on the link
GATHER_CACHE: Final = "gather_cache"
# And in seconds.
SHARDS_WAITED: Final = "shards_waited"  # its script has waited in these calls
SHARDS_HOST: Final = "shards_host"  # the part of those in which it worked on them
SHARDS_SENDING: Final = "shards_sending"  # its busiest connection had data in flight
SHARD_COUNTERS: Final = (SHARDS_PLAIN, SHARDS_SENT, GATHER_CACHE, SHARDS_WAITED, SHARDS_HOST)

# What a worker reports of its sums in one hop.
HOPS_PLAIN: Final = "hops_plain"  # the bytes that it has sent to other machines
HOPS_SENT: Final = "hops_sent"  # what those took on the link
HOPS_BUSY: Final = "hops_busy"  # the seconds for which its thread has worked on them
HOPS_SENDING: Final = "hops_sending"  # the seconds for which its connections had data in flight
HOP_BYTES: Final = (HOPS_PLAIN, HOPS_SENT)


class TcpBytes(NamedTuple):
    """Payload bytes that went over TCP: their own size, and what they took on the link."""

    plain: int
    condensed: int


class NetworkTraffic(NamedTuple):
    """A job's bytes over TCP, in total or per second. The fields are keys of public JSON."""

    gradients: float = 0
    gradients_condensed: float = 0
    sums: float = 0
    sums_condensed: float = 0


class ShardTotals(NamedTuple):
    """The ``SHARD_COUNTERS`` of workers: sums of bytes, and means of seconds. Public JSON."""

    plain: float
    sent: float
    cache: float
    wait_seconds: float
    host_seconds: float


def add_shards(infos: Iterable[Mapping[str, Any]]) -> ShardTotals | None:
    """Return the totals of the workers that have sent shards, or None if there are none."""
    senders = [info for info in infos if read_amount(info.get(SHARDS_PLAIN))]
    if not senders:
        return None
    plain, sent, cache, waited, host = (
        sum(read_amount(info.get(name)) for info in senders) for name in SHARD_COUNTERS
    )
    return ShardTotals(
        int(plain), int(sent), int(cache), waited / len(senders), host / len(senders)
    )


def read_tcp_bytes(info: Mapping[str, Any], *names: str) -> TcpBytes | None:
    """Return the part of these counters that went over TCP, or None if none of them tells."""
    found = []
    for name in names:
        match [info.get(name + end) for end in SUFFIXES]:
            case [int(moved), int(plain), int(shared)] if 0 <= shared <= min(moved, plain):
                if not isinstance(moved, bool):
                    found.append((plain - shared, moved - shared))
    if "pushed" in names and HOPS_PLAIN in info:  # these gradients need no sums in return
        found.append((int(read_amount(info[HOPS_PLAIN])), int(read_amount(info.get(HOPS_SENT)))))
    return TcpBytes(*map(sum, zip(*found, strict=True))) if found else None


def read_traffic(info: Mapping[str, Any]) -> NetworkTraffic | None:
    """Return a worker's or relay's traffic for sums, or None if it does not report it."""
    pushed, pulled = read_tcp_bytes(info, "pushed"), read_tcp_bytes(info, "pulled")
    return None if pushed is None or pulled is None else NetworkTraffic(*pushed, *pulled)


def add_traffic(parts: Iterable[NetworkTraffic | None]) -> NetworkTraffic | None:
    """Return the sum of the parts that are known, or None if there are none."""
    known = [part for part in parts if part is not None]
    return NetworkTraffic(*map(sum, zip(*known, strict=True))) if known else None

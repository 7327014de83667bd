"""Reads from heartbeats how many bytes have crossed the network, before and after condensing.

A counter of payload bytes has two siblings: ``NAME_plain`` counts the same payloads before
condensing, and ``NAME_shared`` the part of both that went through shared memory.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

SENT: Final = ("pushed", "bytes_out")  # by workers and servers; a relay has both
RECEIVED: Final = ("pulled", "bytes_in")
SUFFIXES: Final = ("", "_plain", "_shared")
BYTE_COUNTERS: Final = tuple(name + end for name in (*SENT, *RECEIVED) for end in SUFFIXES)

# What a worker reports with the setting ``collectives``, in bytes.
SHARDS_PLAIN: Final = "shards_plain"  # of the shards that it has sent to other machines
SHARDS_SENT: Final = "shards_sent"  # what those took on the link
GATHER_CACHE: Final = "gather_cache"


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


def read_tcp_bytes(info: Mapping[str, Any], *names: str) -> TcpBytes | None:
    """Return the part of these counters that went over TCP, or None if none of them tells."""
    found = []
    for name in names:
        match [info.get(name + end) for end in SUFFIXES]:
            case [int(moved), int(plain), int(shared)] if 0 <= shared <= min(moved, plain):
                if not isinstance(moved, bool):
                    found.append((plain - shared, moved - shared))
    return TcpBytes(*map(sum, zip(*found, strict=True))) if found else None


def read_traffic(info: Mapping[str, Any]) -> NetworkTraffic | None:
    """Return a worker's or relay's traffic with its servers, or None if it does not report it."""
    pushed, pulled = read_tcp_bytes(info, "pushed"), read_tcp_bytes(info, "pulled")
    return None if pushed is None or pulled is None else NetworkTraffic(*pushed, *pulled)


def add_traffic(parts: Iterable[NetworkTraffic | None]) -> NetworkTraffic | None:
    """Return the sum of the parts that are known, or None if there are none."""
    known = [part for part in parts if part is not None]
    return NetworkTraffic(*map(sum, zip(*known, strict=True))) if known else None

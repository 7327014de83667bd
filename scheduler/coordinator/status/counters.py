"""Checks the counters of a member's heartbeat, which come from another process."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final, TypedDict

from gradsum.proto.control import NODE
from gradsum.scheduler.coordinator.status.network_traffic import (
    RECEIVED,
    SENT,
    SHARD_COUNTERS,
    read_tcp_bytes,
)
from gradsum.scheduler.coordinator.status.progress import is_waiting_known

_NUMBERS: Final = (
    *("credit", "in_flight", "uplink", "memory", "load", "resends", "waited", "pushed_plain"),
    *("pushes", "busy_seconds", "sums", "duplicates", "rejected", "rounds", *SHARD_COUNTERS),
)
_MAX_BUCKETS: Final = 64
_MAX_TEXT: Final = 200


class Counters(TypedDict):
    """What a member has reported, without the values that are invalid."""

    has_reported: bool
    numbers: dict[str, float]  # those that it has of ``_NUMBERS``, and its bytes in each direction
    is_waiting_known: bool
    node: int  # the ranks of its node, or 0
    compression: str  # what "auto" has chosen, and why
    links: list[str]  # its transport to each server
    silent: list[int]  # the servers that do not answer it
    awaited: dict[int, float]  # a server's open sums, by the number of the sender that they lack
    missing_steps: list[int]  # a histogram of staleness, with bounds 0, 1, 2, 4 and so on
    missing_sum: int | None


def is_amount(value: Any) -> bool:
    """Return whether a value is a finite number that is not negative."""
    return type(value) in (int, float) and 0 <= value < math.inf


def read_counters(info: Mapping[str, Any]) -> Counters:
    """Return the valid counters in the ``info`` of a heartbeat."""
    numbers = {name: info[name] for name in _NUMBERS if is_amount(info.get(name))}
    is_timed = is_waiting_known(info)
    if not is_timed:
        numbers.pop("waited", None)
    for way, names in (("sent", SENT), ("received", RECEIVED)):
        if parts := [info[name] for name in names if is_amount(info.get(name))]:
            numbers[way] = sum(parts)
        if over_tcp := read_tcp_bytes(info, *names):
            numbers[f"network_{way}"] = over_tcp.condensed
            numbers[f"network_{way}_plain"] = over_tcp.plain
    histogram = _read(info, "missing_steps", list, tuple)
    if not 2 <= len(histogram) <= _MAX_BUCKETS or not all(map(is_amount, histogram)):
        histogram = []
    exact = _read(info, "missing_sum", list, tuple)
    return {
        "has_reported": bool(info),
        "numbers": numbers,
        "is_waiting_known": is_timed,
        "node": max(_read(info, NODE, int), 0),
        "compression": _read(info, "compression", str)[:_MAX_TEXT],
        "links": [str(way) for way in _read(info, "links", dict).values()],
        "silent": list(_read_amounts(info, "silent")),
        "awaited": _read_amounts(info, "awaited"),
        "missing_steps": list(histogram) if any(histogram) else [],
        "missing_sum": exact[0] if exact and is_amount(exact[0]) else None,
    }


def _read(info: Mapping[str, Any], name: str, *kinds: type) -> Any:
    """Return a counter if it has one of these types, and else the empty value of the first."""
    value = info.get(name)
    return value if isinstance(value, kinds) else kinds[0]()


def _read_amounts(info: Mapping[str, Any], name: str) -> dict[int, float]:
    """Return a counter that has an amount for each of several members, by their numbers."""
    items = _read(info, name, dict).items()
    return {int(key): value for key, value in items if str(key).isdecimal() and is_amount(value)}

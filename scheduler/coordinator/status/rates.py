"""Derives a process's rates and step time from its recent heartbeats. No I/O, no clock.

Workers timestamp their last finished step with their own clock, so the mean step time is exact
however late the reports arrive. Counters are divided by the time between heartbeats.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, cast

from gradsum.scheduler.coordinator.status.counters import is_amount
from gradsum.scheduler.coordinator.status.job_status import Rates
from gradsum.scheduler.coordinator.status.network_traffic import (
    BYTE_COUNTERS,
    GATHER_CACHE,
    HOP_BYTES,
    SENT,
    SHARD_COUNTERS,
    SHARDS_PLAIN,
    SHARDS_SENT,
    SHARDS_WAITED,
    NetworkTraffic,
    read_tcp_bytes,
    read_traffic,
)
from gradsum.scheduler.coordinator.status.progress import is_waiting_known, read_pace
from gradsum.scheduler.links.tcp_ceilings import read_amount

WINDOW: Final = 5.0  # seconds over which values are averaged; longer where STEPS take longer
STEPS: Final = 3  # data is sent in one burst for each step
MARKS: Final = 6  # heartbeats that are kept for a window, however long it is
MEMBER_COUNTERS: Final = (*BYTE_COUNTERS, *HOP_BYTES, *SHARD_COUNTERS, "waited")

Sample = tuple[float, Mapping[str, Any]]
"""When a heartbeat arrived, and its counters."""


class RateWindow:
    """The recent values of one process's counters ``names``."""

    def __init__(self, names: Collection[str] = MEMBER_COUNTERS) -> None:
        self._names = names
        self._latest: Sample = (0.0, {})
        self._marks: deque[Sample] = deque()
        self._paces: deque[tuple[int, float]] = deque()  # steps, and when they ended

    def add(self, info: Mapping[str, Any], heard: float) -> None:
        """Record the counters of a heartbeat that arrived at time ``heard``."""
        marks = self._marks
        if not info or (marks and heard <= self._latest[0]):
            return
        self._latest = heard, info
        paces = self._paces
        pace = read_pace(info)
        if pace is not None and (not paces or pace[0] > paces[-1][0]):
            paces.append(pace)
        while len(paces) > 2 and paces[-1][1] - paces[1][1] >= WINDOW:
            paces.popleft()
        window = max(WINDOW, STEPS * (self.step_seconds or 0.0))
        if not marks or heard - marks[-1][0] >= window / MARKS:
            marks.append((heard, {name: info[name] for name in self._names if name in info}))
        while len(marks) > 1 and heard - marks[1][0] >= window:
            marks.popleft()

    @property
    def step_seconds(self) -> float | None:
        """The mean recent step time, or None until the heartbeats span a step."""
        if len(self._paces) < 2:
            return None
        first_step, start = self._paces[0]
        last_step, end = self._paces[-1]
        return (end - start) / (last_step - first_step) if end > start else None

    @property
    def waiting(self) -> float | None:
        """The fraction of time that a worker waits for sums, or None if it is unknown."""
        waiting = self.per_second("waited")
        if waiting is None or not is_waiting_known(self._latest[1]):
            return None
        return min(waiting, 1.0)

    def per_second(self, name: str) -> float | None:
        """Return a counter's increase per second, or None if it is unknown."""
        last = self._latest[1].get(name)
        if last is None:
            return None
        first = self._marks[0][1].get(name)
        if not is_amount(first) or not is_amount(last):
            return None
        rates = self._divide([first], [last])
        return rates[0] if rates else None

    def measure(self) -> Rates:
        """Return those of a member's rates that are known."""
        if not self._marks:
            return {}
        before = self._marks[0][1]
        after = self._latest[1]
        shards = self._measure_shards()
        sent = self._divide(read_tcp_bytes(before, *SENT), read_tcp_bytes(after, *SENT))
        plain, condensed = sent or (0.0, 0.0)
        if shards is not None:
            plain += shards["plain_per_second"]
            condensed += shards["sent_per_second"]
        traffic = self._divide(read_traffic(before), read_traffic(after))
        rates = {
            "step_seconds": self.step_seconds,
            "waiting": self.waiting,
            "pushed": self.per_second("pushed"),
            "pulled": self.per_second("pulled"),
            "bytes_in": self.per_second("bytes_in"),
            "bytes_out": self.per_second("bytes_out"),
            "gradients": self.per_second("pushed_plain" if "pushed_plain" in after else "pushed"),
            "condensed": condensed / plain if plain else None,
            "network": NetworkTraffic(*traffic)._asdict() if traffic else None,
            "shards": shards,
        }
        return cast(Rates, {name: value for name, value in rates.items() if value is not None})

    def _measure_shards(self) -> dict[str, float] | None:
        plain, sent, waiting = map(self.per_second, (SHARDS_PLAIN, SHARDS_SENT, SHARDS_WAITED))
        info = self._latest[1]
        if plain is None or sent is None or waiting is None or not info[SHARDS_PLAIN]:
            return None
        return {
            "plain_per_second": plain,
            "sent_per_second": sent,
            "cache": int(read_amount(info.get(GATHER_CACHE))),
            "waiting": min(waiting, 1.0),
        }

    def _divide(self, first: Sequence[Any] | None, last: Sequence[Any] | None) -> list[float]:
        """Return the increase per second of some counters, or nothing if one of them was reset."""
        seconds = self._latest[0] - self._marks[0][0]
        if first is None or last is None or seconds <= 0:
            return []
        rates = [(new - old) / seconds for old, new in zip(first, last, strict=True)]
        return rates if min(rates) >= 0 else []


def add_rates(workers: Sequence[Rates], senders: Sequence[Rates]) -> Rates:
    """Return a job's rates from those of its working ranks, and of all that push to servers."""
    shards = [part for rates in workers if (part := rates.get("shards"))]
    total = _add(shards)
    if total is not None:
        total["waiting"] /= len(shards)
    waiting = [share for rates in workers if (share := rates.get("waiting")) is not None]
    gradients = [rate for rates in workers if (rate := rates.get("gradients")) is not None]
    return {
        "step_seconds": max(filter(None, (r.get("step_seconds") for r in workers)), default=None),
        "waiting": sum(waiting) / len(waiting) if waiting else None,
        "gradients": sum(gradients) if gradients else None,
        "network": _add([part for rates in senders if (part := rates.get("network"))]),
        "shards": total,
    }


def _add(parts: Sequence[Mapping[str, float]]) -> dict[str, float] | None:
    return {name: sum(part[name] for part in parts) for name in parts[0]} if parts else None

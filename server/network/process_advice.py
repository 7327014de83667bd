"""ProcessAdvice: notices that a server is busy while cores of its machine are idle. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import mean
from typing import Any, Final

SECONDS: Final = 10.0  # over which the server's heartbeats are averaged
BUSY: Final = 0.5  # fraction of all time; transfers take only a part of each step
IDLE_CORES: Final = 1.0  # that another process needs at least


class ProcessAdvice:
    """Recommends ``--shards auto`` once, which would start ``processes`` on ``cores``."""

    def __init__(self, processes: int, cores: float) -> None:
        self._processes = processes
        self._cores = cores
        self._start: tuple[float, float, int] | None = None  # time, busy seconds and bytes
        self._loads: list[float] = []
        self._has_advised = False

    def observe(self, info: Mapping[str, Any], now: float) -> str | None:
        """Take the counters of a heartbeat, and return the advice if it is due."""
        if self._has_advised:
            return None
        end = now, info["busy_seconds"], info.get("bytes_in", 0)
        if self._start is None:
            self._start = end
            return None
        self._loads.append(info.get("pinned_load", info["load"]))
        seconds, busy, nbytes = (new - old for old, new in zip(self._start, end, strict=True))
        if seconds < SECONDS:
            return None
        idle = self._cores * (1 - mean(self._loads))
        self._start = end
        self._loads.clear()
        if nbytes <= 0 or busy < BUSY * seconds or idle < IDLE_CORES:
            return None
        self._has_advised = True
        return (
            f"this server is busy {min(busy / seconds, 1):.0%} of the time, while {idle:.0f} of "
            f"{self._cores:.0f} cores are idle; start it with --shards auto, which sums in "
            f"{self._processes} processes"
        )

"""Reads a worker's optimizer steps and waiting time from the counters of its heartbeat."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

TRAINED: Final = "trained"  # the number of optimizer steps, and when the last one ended
BYPASSED: Final = "bypassed"  # whether Gloo or NCCL moves most bytes of the steps
MAX_UNTIMED: Final = 0.1  # fraction of the timed waiting that may be missing from it


def read_pace(info: Mapping[str, Any]) -> tuple[int, float] | None:
    """Return a worker's last step and when it ended on its clock, or None before the first.

    Workers of earlier releases report only their fence points.
    """
    match info.get(TRAINED, info.get("passed")):
        case (int(step), float(at)) if step > 0 and math.isfinite(at):
            return step, at
    return None


def is_waiting_known(info: Mapping[str, Any]) -> bool:
    """Return whether the counter "waited" covers a worker's waiting; it omits that in PyTorch."""
    match info.get("deferred"), info.get("waited"):
        case (float(deferred), float(waited)) if deferred > MAX_UNTIMED * waited:
            return False
    return not info.get(BYPASSED)

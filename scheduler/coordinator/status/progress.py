"""Reads a worker's optimizer steps and waiting time from the counters of its heartbeat."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

TRAINED: Final = "trained"  # the number of optimizer steps, and when the last one ended
BY_HAND: Final = "by_hand"  # the script has no optimizer, so its fence points stand for its steps
BYPASSED: Final = "bypassed"  # whether Gloo, NCCL or the exchange moves most bytes of the steps
FORWARDED: Final = "forwarded"  # the same without the shards, in a job that sends some
RUNNING_FOR: Final = "running_for"  # seconds since the job began; a later worker does not know
MAX_UNTIMED: Final = 0.1  # fraction of the timed waiting that may be missing from it


def counts_optimizer_steps(info: Mapping[str, Any]) -> bool:
    """Return whether a worker's steps are its optimizer's, and not its fence points."""
    return TRAINED in info and not info.get(BY_HAND)


def read_pace(info: Mapping[str, Any]) -> tuple[int, float] | None:
    """Return a worker's last step and when it ended on its clock, or None before the first."""
    match info.get(TRAINED if counts_optimizer_steps(info) else "passed"):
        case (int(step), float(at)) if step > 0 and math.isfinite(at):
            return step, at
    return None


def is_waiting_known(info: Mapping[str, Any]) -> bool:
    """Return whether the counter "waited" covers a worker's waiting; it omits that in PyTorch."""
    match info.get("deferred"), info.get("waited"):
        case (float(deferred), float(waited)) if deferred > MAX_UNTIMED * waited:
            return False
    return not info.get(BYPASSED)

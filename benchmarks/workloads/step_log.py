"""The steps that the ranks of a job with failures have taken, and the figures that follow.

Times are those of ``time.monotonic``, which all processes of a machine share.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import NamedTuple

import numpy as np


class Step(NamedTuple):
    """A step that one process has applied to its weights."""

    time: float
    number: int
    rank: int
    pid: int
    samples: int  # its own in the gradient; 0 if it only received the others'
    digest: str = ""  # of its weights, after the measurement


def append_step(folder: Path, step: Step) -> None:
    """Add a step to the log that all ranks share."""
    with (folder / "steps").open("a", encoding="utf-8") as file:
        file.write(json.dumps(step) + "\n")


def read_steps(folder: Path) -> list[Step]:
    """Return the steps of all ranks in the order of time."""
    path = folder / "steps"
    lines = path.read_text("utf-8").split("\n")[:-1] if path.exists() else []
    return sorted(Step(*json.loads(line)) for line in lines)


def find_common_digests(steps: Sequence[Step], ranks: int) -> list[str]:
    """Return all ranks' digests of the first step for which each has one, or an empty list."""
    digests: dict[int, dict[int, str]] = defaultdict(dict)
    for step in steps:
        if step.digest:
            digests[step.number][step.rank] = step.digest
    return next((list(own.values()) for own in digests.values() if len(own) == ranks), [])


def compute_rates(steps: Sequence[Step], start: float, end: float) -> tuple[float, float]:
    """Return the samples and the steps per second that are in the final weights of rank 0.

    A step that was repeated counts once, when it was last taken. A step that spans ``start`` or
    ``end`` counts in proportion.
    """
    latest = {(step.number, step.rank): step for step in steps}
    samples: dict[int, int] = defaultdict(int)
    for step in latest.values():
        samples[step.number] += step.samples
    kept = sorted(step for step in latest.values() if step.rank == 0)

    def compute_rate(amounts: Sequence[int]) -> float:
        first, last = np.interp([start, end], [step.time for step in kept], np.cumsum(amounts))
        return float(last - first) / (end - start)

    return compute_rate([samples[step.number] for step in kept]), compute_rate([1] * len(kept))


def compute_usual_step(steps: Sequence[Step]) -> float:
    """Return the median seconds between two steps of rank 0."""
    return median(b - a for a, b in pairwise(step.time for step in steps if step.rank == 0))


def compute_pause(steps: Sequence[Step], loss: float) -> float:
    """Return the longest wait of rank 0 for one of the two steps after a loss, or 0 without any.

    The lost rank may have completed its part of the first one.
    """
    times = [loss, *(step.time for step in steps if step.rank == 0 and step.time > loss)][:3]
    return max((b - a for a, b in pairwise(times)), default=0.0)


def compute_kill_delay(steps: Sequence[Step], kill: float) -> float:
    """Return the pause after a kill, less a usual step."""
    return compute_pause(steps, kill) - compute_usual_step(steps)


def list_join_pauses(steps: Sequence[Step], rank: int) -> list[float]:
    """Return the extra seconds that rank 0 took for the first step of each restarted ``rank``."""
    first_numbers: dict[int, int] = {}
    for step in steps:
        if step.rank == rank:
            first_numbers.setdefault(step.pid, step.number)
    own, usual = [step for step in steps if step.rank == 0], compute_usual_step(steps)
    durations = {after.number: after.time - before.time for before, after in pairwise(own)}
    return [durations[n] - usual for n in list(first_numbers.values())[1:] if n in durations]

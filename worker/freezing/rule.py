"""Decides how many blocks to freeze, by PipeTransformer's rule (He et al., 2021) or a schedule."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from numbers import Real
from typing import Final

from gradsum.integers import index, require_int

type Schedule = str | Sequence[int] | Mapping[int, int] | None

MEASURE_EVERY: Final = 10
"""Steps between measurements of the gradient norms, each of which synchronizes the device."""


class Rule:
    """Maps optimizer steps, counted from 1, to numbers of frozen blocks.

    Args:
        blocks: The number of blocks.
        limit: The most blocks that can be frozen without freezing the model's head.
    """

    def __init__(
        self, blocks: int, limit: int, alpha: float, every: int, schedule: Schedule
    ) -> None:
        is_number = isinstance(alpha, Real | float)
        if not is_number or not 0 < alpha < 1:
            raise ValueError(f"alpha must be between 0 and 1 (exclusive), got {alpha!r:.300}")
        self._blocks, self._limit, self._alpha = blocks, limit, float(alpha)
        self._every = require_int(every, "every", 1)
        self.uses_norms = schedule is None
        self._counts = None if schedule in (None, "geometric") else self._parse(schedule)

    def __repr__(self) -> str:
        schedule = None if self.uses_norms else self._counts or "geometric"
        return f"alpha={self._alpha}, every={self._every}, schedule={schedule}"

    def measures_at(self, step: int, frozen: int) -> bool:
        """Return whether a coming decision needs the gradient norms of ``step``."""
        is_open = self.uses_norms and frozen < min(self._limit, self._blocks - 1)
        return is_open and -step % self._every % MEASURE_EVERY == 0

    def decides_at(self, step: int, frozen: int) -> bool:
        """Return whether more blocks may be frozen after ``step``."""
        if self.uses_norms:
            return step % self._every == 0 and self.measures_at(step, frozen)
        return self.decide(step, frozen, ()) > frozen

    def decide(self, step: int, frozen: int, norms: Sequence[float]) -> int:
        """Return the number of frozen blocks after ``step``. Blocks with norm 0 are not ranked."""
        if self._counts is not None:
            return max([frozen, *(count for at, count in self._counts.items() if at <= step)])
        bound = _round_up(self._blocks * (1 - (1 - self._alpha) ** (step // self._every)))
        if self.uses_norms:
            active = [block for block in range(frozen, self._blocks) if norms[block] > 0]
            smallest = min(active, key=norms.__getitem__, default=frozen)
            bound = min(bound, smallest, frozen + _round_up(self._alpha * (self._blocks - frozen)))
        return max(frozen, min(bound, self._limit))

    def _parse(self, schedule: Schedule) -> dict[int, int]:
        if isinstance(schedule, Sequence) and not isinstance(schedule, str):
            schedule = {turn * self._every: count for turn, count in enumerate(schedule, 1)}
        if not isinstance(schedule, Mapping):
            raise ValueError(
                "schedule must be 'geometric', a list of block counts or a dict from steps to "
                f"block counts, got {schedule!r:.300}"
            )
        pairs = sorted(
            (require_int(step, "a schedule's step", 1), require_int(count, "a schedule's count", 0))
            for step, count in schedule.items()
        )
        counts = [count for _, count in pairs]
        if counts != sorted(counts) or max(counts, default=0) > self._limit:
            raise ValueError(
                f"a schedule's counts must not decrease or exceed {self._limit}, got {counts}"
            )
        return dict(pairs)


def find_largest_count(schedule: Schedule) -> int:
    """Return the most blocks that a list or dict asks for, or 0 for any other schedule."""
    counts = list(schedule.values()) if isinstance(schedule, Mapping) else schedule
    values = (index(count) for count in counts) if isinstance(counts, Sequence) else ()
    return max((value or 0 for value in values), default=0)


def _round_up(value: float) -> int:
    return math.ceil(round(value, 9))

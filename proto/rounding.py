"""Decides whether rounding can explain that two replicas of a tensor have different bits.

Replicas apply the same gradients, so their rounding errors add up, but are not amplified. Unlike
processors get more room, since an optimizer such as Muon computes its update in 16 bits.
"""

from __future__ import annotations

import math
from enum import IntEnum
from typing import Final, NamedTuple

SEPARATOR: Final = "\n"
"""Precedes the measure in the description of a fingerprint."""

DRIFT_HINT: Final = (
    "likely causes are an optimizer that is not wrapped, a parameter that was unfrozen after the "
    "model was wrapped (as by peft's disable_adapter()), nn.Embedding(max_norm=), weights that "
    "were not broadcast, a write that only some ranks make or, after a join, other code or an "
    "object that is missing from the State; if ranks are meant to differ, list "
    "the parameter in model._ddp_params_and_buffers_to_ignore or set GRADSUM_DRIFT=off"
)

_LEAST: Final = 2e-4  # covers the rounding of a measure itself
_UNLIKE: Final = 0.1


class Verdict(IntEnum):
    """What it means that the bits of two replicas differ."""

    ROUNDING = 0
    DOUBTFUL = 1
    CERTAIN = 2


class Measure(NamedTuple):
    """The size of one replica's values.

    Attributes:
        total: The sum of the elements.
        norm: Their Euclidean norm.
        tolerance: The relative error that rounding may have caused.
        processor: A hash of the kind of processor and the version of torch.
        is_settled: Whether it was taken at a step or a save, where replicas must be equal.
    """

    total: float
    norm: float
    tolerance: float
    processor: int
    is_settled: bool

    def encode(self) -> str:
        """Return the text that follows the description of a fingerprint."""
        sizes = f"{self.total:.9g} {self.norm:.9g} {self.tolerance:.3g}"
        return f"{SEPARATOR}{sizes} {self.processor} {self.is_settled:d}"


def decode_measure(text: str) -> Measure | None:
    """Return the measure that follows the separator, or None if there is none."""
    try:
        total, norm, tolerance, processor, settled = text.split()
        return Measure(float(total), float(norm), float(tolerance), int(processor), settled == "1")
    except ValueError:
        return None


def compute_tolerance(epsilon: float, steps: int) -> float:
    """Return a bound of the relative error after ``steps`` updates that each round at random."""
    return _LEAST + 4 * epsilon * math.sqrt(max(steps, 1))


def judge_difference(one: Measure | None, other: Measure | None) -> Verdict:
    """Return the verdict on two replicas whose bits differ."""
    if one is None or other is None:
        return Verdict.DOUBTFUL
    is_alike = one.processor == other.processor
    size = max(abs(one.total), abs(other.total), one.norm, other.norm)
    # Values that have approached zero keep the errors of the time when they were larger.
    allowed = max(one.tolerance, other.tolerance) * max(size, 1.0)
    gap = max(abs(one.total - other.total), abs(one.norm - other.norm))
    if math.isfinite(one.norm) != math.isfinite(other.norm):
        is_beyond = True
    elif gap <= allowed and not is_alike:
        return Verdict.ROUNDING
    else:
        is_beyond = gap > (allowed if is_alike else allowed + _UNLIKE * size)
    if is_beyond and one.is_settled and other.is_settled:
        return Verdict.CERTAIN
    return Verdict.DOUBTFUL

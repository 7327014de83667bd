"""Compares the results of training runs that may add in different orders."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

TOLERANCE: Final = 1e-3  # relative


def count_differences(expected: Sequence[float], found: Sequence[float]) -> int:
    """Count the values that differ by more than rounding explains."""
    pairs = zip(expected, found, strict=True)
    return sum(not math.isclose(a, b, rel_tol=TOLERANCE) for a, b in pairs)

"""The types of the benchmark's numbers, and the sizes of job whose sums it can check.

The command line reads this module without importing torch. payload.py generates the numbers.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from gradsum.deploy.plan.estimator.link_bytes import Encoding

MAX_RANKS: Final[Mapping[str, int]] = MappingProxyType({"fp32": 250, "fp16": 30, "bf16": 10})
"""Type of the sums -> the most ranks whose rounding errors stay well below one rank's numbers."""


def get_itemsize(precision: str) -> int:
    """Return the bytes of one element of the benchmark's tensors."""
    return Encoding(precision).gradient_bits // 8


def find_conflict(wire: str, precision: str) -> str:
    """Return why these options cannot be combined, or "" if they can."""
    if precision == "bf16" and wire == "fp16":
        return "--wire fp16 cannot shorten the bfloat16 tensors of --precision bf16"
    return ""


def sum_type(wire: str, precision: str) -> str:
    """Return the narrowest type in which a contender may add: a key of ``MAX_RANKS``."""
    return "bf16" if precision == "bf16" else wire

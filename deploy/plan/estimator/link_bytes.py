"""Estimates the bytes that gradients and their sums occupy on a link.

A sum has more significant bits than its summands, so it condenses less than a push. The figures are
those of proto/condensing.py for Gaussian numbers, and a test compares them with it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final, NamedTuple

PRECISIONS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "fp32": "float32",
        "amp": "bfloat16 values in float32",
        "amp-fp16": "float16 values in float32",
        "bf16": "bfloat16",
    }
)
"""Precision -> what its gradients hold."""

COMPRESSIONS: Final[Mapping[str, float]] = MappingProxyType(
    {"bf16": 16, "fp16": 16, "int8": 8.125, "fp8": 8.125}
)
"""Compression whose size depends on neither data nor options -> bits per number of its payloads."""

_BITS: Final = {  # of a condensed number in a sum of 1, 2, 4, ...; the last has no bit to spare
    "fp32": (27.3,),
    "amp": (11.3, 15.5, 17.2, 18.8, 20.3, 21.7, 23.1, 24.4, 25.5, 26.5, 27.0, 27.3),
    "amp-fp16": (14.3, 18.5, 20.1, 21.7, 23.1, 24.4, 25.6, 26.5, 27.0, 27.3),
    "bf16": (11.3,),
    "fp16": (14.2,),
}


class Ratios(NamedTuple):
    """The bytes on the link for each plain byte of a push and of a sum."""

    push: float = 1.0
    sum: float = 1.0


def estimate_bits(precision: str, summands: float) -> float:
    """Return the bits for each number of a condensed sum; a worker's push has one summand.

    No division by the number of ranks may have filled the low bits of the summands.
    """
    row = _BITS[precision]
    position = min(math.log2(summands), len(row) - 1)
    below = row[math.floor(position)]
    above = row[math.ceil(position)]
    return below + (above - below) * (position % 1)


@dataclass(frozen=True, slots=True)
class Encoding:
    """The form in which a job's gradients travel.

    Attributes:
        precision: A key of PRECISIONS.
        compression: "none", or a key of COMPRESSIONS.
        condense: The setting of that name.
        divide_last: The same.
    """

    precision: str = "fp32"
    compression: str = "none"
    condense: bool = True
    divide_last: bool = True

    @property
    def gradient_bits(self) -> int:
        """The bits of each number of a gradient in memory, which is what a ring sends."""
        return 16 if self.precision == "bf16" else 32

    @property
    def payload_bits(self) -> float:
        """The bits of each number after compression, and before condensing."""
        return COMPRESSIONS.get(self.compression, self.gradient_bits)

    def estimate_sent_bits(self, summands: float) -> float:
        """Return the bits on the link for each number of a sum of so many gradients."""
        values = self.precision if self.compression == "none" else self.compression
        if not self.condense or values not in _BITS:
            return self.payload_bits
        return estimate_bits(values, summands)

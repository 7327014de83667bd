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

    @property
    def mean(self) -> float:
        """The ratio of both directions together."""
        return (self.push + self.sum) / 2


PLAIN: Final = Ratios()
"""The ratios of payloads that are not condensed."""


def estimate_bits(precision: str, summands: int, ranks: int) -> float:
    """Return the bits for each number of a condensed sum; a worker's push has one summand.

    Each summand was divided by the job's number of ``ranks``, as in DistributedDataParallel. Unless
    that is a power of two, the division fills the low bits, which only a push can leave out.
    """
    row = _BITS[precision]
    if summands > 1 and ranks.bit_count() > 1:
        return row[-1]
    position = min(math.log2(summands), len(row) - 1)
    below, above = row[math.floor(position)], row[math.ceil(position)]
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
    divide_last: bool = False

    @property
    def gradient_bits(self) -> int:
        """The bits of each number of a gradient in memory, which is what a ring sends."""
        return 16 if self.precision == "bf16" else 32

    @property
    def payload_bits(self) -> float:
        """The bits of each number after compression, and before condensing."""
        return COMPRESSIONS.get(self.compression, self.gradient_bits)

    def compute_ratios(self, ranks: int, pushed: int = 1) -> Ratios:
        """Return how payloads shrink over TCP, if a push is the sum of ``pushed`` of the ranks."""
        values = self.precision if self.compression == "none" else self.compression
        if not self.condense or values not in _BITS:
            return PLAIN
        divisor = 1 if self.divide_last else ranks
        push, sum_ = (estimate_bits(values, summands, divisor) for summands in (pushed, ranks))
        return Ratios(push / self.payload_bits, sum_ / self.payload_bits)


UNCONDENSED: Final = Encoding(condense=False)
"""Float32 gradients that travel as they are."""

"""The numbers that the benchmark pushes, chosen so that sums are exact and every error is visible.

Element i of tensor t is, on rank r in round n,

    base[i + 13 t] + stamp(r, n, t)        base[j] = 40503 j mod P        stamp < S

with two primes P and S that depend on the wire type.

- Every input and every sum is an integer that the wire type holds exactly (below 2^24 for fp32,
  at most 2048 for fp16 and 256 for bf16), in any order of addition. So results are compared by ==.
- Neighboring elements, and slices at a distance of a power of two, have different base values.
- In one round all ranks have different stamps. A rank's stamps differ in any S - 1 consecutive
  rounds.

So the sum is wrong if an element was counted twice or left out, if it belongs to another round,
tensor or index, or if other ranks were summed.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

STEP: Final = 40503
"""Multiplier that maps an element's index to its base value in the test pattern."""

SHIFT: Final = 13
"""Elements by which the patterns of consecutive tensors are shifted."""

MAX_RANKS: Final[Mapping[str, int]] = MappingProxyType({"fp32": 250, "fp16": 30, "bf16": 10})
"""Wire type -> the largest number of ranks whose sums are exact."""

_LIMITS: Final = {"fp16": 2048, "bf16": 256}
"""Wire type -> the number up to which it holds all integers exactly."""


class SumPattern(NamedTuple):
    """The two prime moduli that keep the benchmark's test values small enough to sum exactly.

    ``bases`` (P) bounds the values common to all ranks, and ``stamps`` (S) each rank's offset.
    """

    bases: int
    stamps: int

    @classmethod
    def of(cls, wire: str, size: int) -> SumPattern:
        """Choose a test pattern whose sum over ``size`` ranks is exact in the dtype ``wire``.

        Raise ValueError if there are too many ranks for that dtype.
        """
        if not 1 <= size <= MAX_RANKS[wire]:
            raise ValueError(
                f"the benchmark cannot check {size} ranks: sums are exact for 1 to "
                f"{MAX_RANKS[wire]} with {wire} on the wire"
            )
        if wire == "fp32":
            return cls(65521, 509)
        each = _LIMITS[wire] // size  # the largest number per rank: half of it base, half stamp
        stamps = _prime(each // 2 + 1)
        return cls(_prime(each - stamps + 2), stamps)

    def stamp(self, rank: int, round_number: int, tensor: int) -> int:
        """Return the offset, from 0 to S - 1, that a rank adds to the test pattern in this round.

        It differs between ranks because S is prime and does not divide the factor.
        """
        factor = 1 + (round_number + 7 * tensor) % (self.stamps - 1)
        return (rank + 1) * factor % self.stamps


def _prime(most: int) -> int:
    """Return the largest prime up to ``most`` that does not divide STEP."""
    return next(
        n for n in range(most, 1, -1) if STEP % n and all(n % i for i in range(2, int(n**0.5) + 1))
    )

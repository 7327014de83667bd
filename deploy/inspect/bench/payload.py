"""Fills the tensors of one rank of the benchmark, and checks every element of the results.

The numbers are Gaussian and rounded to the chosen precision, so they condense as gradients do. Each
rank draws a cycle of them, seeded by its rank. A tensor repeats that cycle from a position that
depends on the round and the tensor. So the sum is wrong if an element was counted twice or left
out, if it belongs to another round, tensor or index, or if other ranks were summed.

A sum that is exact in every order of addition must be equal to the expected one, which is the case
for nearly all with the precision "amp". Any other may differ by the bound on its rounding errors.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import torch

from gradsum.deploy.inspect.bench.pattern import MAX_RANKS, sum_type

_CYCLE: Final = 131_071  # elements: a prime, so that slices differ, and within the cache
_ROUND_SHIFT: Final = 40_503  # elements by which the cycle is shifted in each round
_TENSOR_SHIFT: Final = 13  # and for each tensor
_VALUES: Final = {
    "fp32": torch.float32,
    "amp": torch.bfloat16,
    "amp-fp16": torch.float16,
    "bf16": torch.bfloat16,
    "fp16": torch.float16,
}
"""Precision or wire type -> the dtype whose values it holds."""


class Mismatch(NamedTuple):
    """The count of wrong elements in one rank's all-reduce result, and the first of them."""

    elements: int
    tensor: int = -1
    offset: int = -1
    got: float = 0.0
    expected: float = 0.0


def shapes(total_bytes: int, tensors: int, itemsize: int = 4) -> list[int]:
    """Split ``total_bytes`` into nearly equal tensors, and return their element counts."""
    share, rest = divmod(total_bytes // itemsize, tensors)
    return [share + (i < rest) for i in range(tensors)]


class Payload:
    """Generates and verifies one rank's benchmark data, which changes every round.

    The caller passes the tensors each time, since an optimizer may replace its gradients.

    Args:
        wire: the dtype of transfers: "fp32", "fp16" or "bf16".
        precision: "fp32", "amp" (bfloat16 values in float32 tensors), "amp-fp16" (float16 values
            in float32 tensors) or "bf16" (bfloat16 tensors).

    Raises:
        ValueError: if there are too many ranks to tell rounding errors from wrong sums.
    """

    def __init__(
        self,
        counts: Sequence[int],
        rank: int,
        size: int,
        wire: str = "fp32",
        precision: str = "fp32",
    ) -> None:
        added_in = sum_type(wire, precision)
        if not 1 <= size <= MAX_RANKS[added_in]:
            raise ValueError(
                f"the benchmark cannot check {size} ranks: it checks sums of {added_in} for 1 to "
                f"{MAX_RANKS[added_in]}"
            )
        self._counts = list(counts)
        self._own = _draw(rank, wire, precision)
        total, magnitude = torch.zeros(2, _CYCLE, dtype=torch.float64)
        unit = torch.full_like(total, torch.inf)  # all summands are multiples of it
        spacing = max(torch.finfo(_VALUES[name]).eps for name in (wire, precision))
        for each in range(size):
            values = _draw(each, wire, precision).double()
            total += values
            magnitude += values.abs()
            unit = unit.minimum(torch.exp2(values.frexp().exponent - 1.0) * spacing)
        roundoff = torch.finfo(_VALUES[added_in]).eps / 2
        exact = magnitude * roundoff < unit
        self._sums = total.float()
        # size - 1 additions and a division, and the same two roundings of the expected value
        self._slack = torch.where(exact, 0.0, (size + 2) * roundoff * magnitude).float()

    def fill(self, tensors: Sequence[torch.Tensor], round_number: int) -> None:
        """Fill the tensors with this rank's numbers for one benchmark iteration."""
        for t, part, cycle in self._pieces(round_number):
            tensors[t][part].copy_(self._own[cycle])

    def check(
        self, tensors: Sequence[torch.Tensor], round_number: int, divisor: int = 1
    ) -> Mismatch:
        """Verify a benchmark round, and return the number of wrong elements and the first of them.

        The expected value is the sum over all ranks, divided by ``divisor`` in float32.
        """
        sums, slack = self._sums, self._slack
        if divisor != 1:
            sums, slack = sums / divisor, slack / divisor
        sums = sums.to(tensors[0].dtype).float()
        first, elements = Mismatch(0), 0
        for t, part, cycle in self._pieces(round_number):
            got, expected = tensors[t][part], sums[cycle]
            excess = (got - expected).abs_().sub_(slack[cycle])
            if excess.max() <= 0:  # false for NaN
                continue
            bad = (~(excess <= 0)).nonzero().flatten()
            if not elements:
                i = int(bad[0])
                first = Mismatch(0, t, part.start + i, got[i].item(), expected[i].item())
            elements += len(bad)
        return first._replace(elements=elements)

    def _pieces(self, round_number: int) -> Iterator[tuple[int, slice, slice]]:
        """Yield a tensor's index, a part of that tensor, and the part of the cycle that it has."""
        for t, count in enumerate(self._counts):
            start = 0
            while start < count:
                position = (start + round_number * _ROUND_SHIFT + t * _TENSOR_SHIFT) % _CYCLE
                length = min(count - start, _CYCLE - position)
                yield t, slice(start, start + length), slice(position, position + length)
                start += length


def _draw(rank: int, wire: str, precision: str) -> torch.Tensor:
    """Return a rank's cycle as float32 numbers that both the precision and the wire type hold."""
    # Drawn in float64, whose generator gives the same float32 numbers on every processor.
    seeded = torch.Generator().manual_seed(rank)
    values = torch.randn(_CYCLE, generator=seeded, dtype=torch.float64).float()
    return values.to(_VALUES[precision]).to(_VALUES[wire]).float()

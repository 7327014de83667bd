"""Fills the tensors of one rank of the benchmark, and checks every element of the results."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import torch

from gradsum.deploy.bench.pattern import SHIFT, STEP, SumPattern

_CHUNK: Final = 1 << 18  # elements to compare at a time: they fit in the processor's cache


class Mismatch(NamedTuple):
    """The count of wrong elements in one rank's all-reduce result, and the first of them."""

    elements: int
    tensor: int = -1
    offset: int = -1
    got: float = 0.0
    expected: float = 0.0


def shapes(total_bytes: int, tensors: int) -> list[int]:
    """Split ``total_bytes`` into nearly equal float32 tensors, and return their element counts."""
    share, rest = divmod(total_bytes // 4, tensors)
    return [share + (i < rest) for i in range(tensors)]


class Payload:
    """Generates and verifies one rank's benchmark data, which changes every round.

    The caller passes the tensors each time, since an optimizer may replace its gradients.
    """

    def __init__(self, counts: Sequence[int], rank: int, size: int, wire: str = "fp32") -> None:
        self._numbers = SumPattern.of(wire, size)
        indices = torch.arange(max(counts) + SHIFT * len(counts))
        base = indices.mul_(STEP).remainder_(self._numbers.bases).to(torch.float32)
        self._rank = rank
        self._size = size
        self._bases = [base[SHIFT * t :][:count] for t, count in enumerate(counts)]

    def fill(self, tensors: Sequence[torch.Tensor], round_number: int) -> None:
        """Fill the tensors with this rank's test pattern for one benchmark iteration."""
        for t, (tensor, base) in enumerate(zip(tensors, self._bases, strict=True)):
            torch.add(base, self._numbers.stamp(self._rank, round_number, t), out=tensor)

    def check(
        self, tensors: Sequence[torch.Tensor], round_number: int, divisor: int = 1
    ) -> Mismatch:
        """Verify a benchmark round, and return the number of wrong elements and the first of them.

        The expected value is the sum over all ranks, divided by ``divisor`` in float32.
        """
        first, elements = Mismatch(0), 0
        for t, (tensor, base) in enumerate(zip(tensors, self._bases, strict=True)):
            stamps = sum(self._numbers.stamp(r, round_number, t) for r in range(self._size))
            for start in range(0, len(tensor), _CHUNK):
                got = tensor[start : start + _CHUNK]
                expected = (base[start : start + _CHUNK] * self._size).add_(stamps)
                if divisor != 1:
                    expected.div_(divisor)
                if torch.equal(got, expected):
                    continue
                bad = (got != expected).nonzero().flatten()
                if not elements:
                    i = int(bad[0])
                    first = Mismatch(0, t, start + i, got[i].item(), expected[i].item())
                elements += len(bad)
        return first._replace(elements=elements)

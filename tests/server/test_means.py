"""Means as a rank gets them, from payloads through the server's sum into its tensor, against exact
arithmetic: numbers of every type from end to end, however many ranks there are."""

from __future__ import annotations

import math
from fractions import Fraction

import numpy as np
import pytest
import torch

from gradsum.server.reduce.adder import Adder
from gradsum.worker.tensors.sinks import TensorSink
from gradsum.worker.tensors.wire_bytes import SUMMABLE, wire_bytes

SIZE = 160
DIGITS = {torch.float16: (11, -24), torch.bfloat16: (8, -133)}
REALS = [dtype for dtype in SUMMABLE if not dtype.is_complex]


def mean(rows: list[torch.Tensor], *, ours: bool = True, average: bool = True) -> torch.Tensor:
    """What comes of a round. ours: payloads were received, else they lie in their senders'."""
    wire = SUMMABLE[rows[0].dtype][1]
    kind = bytearray if ours else bytes
    first, *others = [kind(wire_bytes(row)) for row in rows]
    accumulator = Adder().start(wire, first, average)
    for payload in others:
        accumulator.add(payload)
    total = accumulator.finish(len(rows), average)
    sink = TensorSink(torch.empty_like(rows[0]), wire, average)
    sink.write(0, memoryview(total.payload).toreadonly().cast("B"), total.divisor, total.exponent)
    return sink.finish()


def numbers(dtype: torch.dtype, rng: np.random.Generator) -> torch.Tensor:
    """Any bits, with the ends of the type among them; all finite."""
    values = torch.from_numpy(rng.integers(0, 256, SIZE * dtype.itemsize, dtype=np.uint8))
    values = values.view(dtype)
    if dtype.is_floating_point:
        info = torch.finfo(dtype)
        least = info.tiny * info.eps
        values = torch.where(torch.isfinite(values), values, info.max)
        ends = [info.max, info.max, info.min, 0.0, 1.0, info.tiny, least, -least]
    else:
        ends = [torch.iinfo(dtype).max, torch.iinfo(dtype).max, torch.iinfo(dtype).min, 0, 1]
    chosen = torch.tensor(ends, dtype=dtype)[torch.from_numpy(rng.integers(0, len(ends), SIZE))]
    return torch.where(torch.from_numpy(rng.random(SIZE) < 0.4), chosen, values)


def rounded(value: Fraction, digits: int, least: int) -> Fraction:
    """To nearest even, with so many digits and none below 2**least."""
    if not value:
        return value
    power = math.frexp(float(abs(value)))[1]
    power -= abs(value) < Fraction(2) ** (power - 1)  # what float() has rounded up
    unit = Fraction(2) ** max(power - digits, least)
    return round(value / unit) * unit


@pytest.mark.parametrize("ranks", [1, 2, 3, 4, 5])
@pytest.mark.parametrize("dtype", REALS, ids=str)
def test_a_mean_is_the_exact_one_rounded_once(dtype: torch.dtype, ranks: int) -> None:
    rng = np.random.default_rng(1000 * ranks + REALS.index(dtype))
    for ours in (True, False):
        rows = [numbers(dtype, rng) for _ in range(ranks)]
        columns = zip(*(map(Fraction, row.tolist()) for row in rows), strict=True)
        for got, column in zip(mean(rows, ours=ours).tolist(), columns, strict=True):
            exact = sum(column) / ranks
            if not dtype.is_floating_point:
                assert got == exact.__floor__(), column
                continue
            assert math.isfinite(got), column
            # The sum is made in float32, or in the type itself: of more than two numbers it may
            # have lost digits that do not travel.
            wide = torch.finfo(torch.float64 if dtype == torch.float64 else torch.float32)
            lost = Fraction(wide.eps) * sum(map(abs, column)) if ranks > 2 else Fraction(0)
            if dtype in DIGITS:
                least, most = (rounded(exact + x, *DIGITS[dtype]) for x in (-lost, lost))
                assert least <= Fraction(got) <= most, column
            else:
                unit = Fraction(wide.eps) * abs(exact) + Fraction(wide.tiny * wide.eps)
                assert abs(Fraction(got) - exact) <= lost + unit, column


@pytest.mark.parametrize("ranks", [2, 3, 5, 6, 7, 11])
@pytest.mark.parametrize("dtype", REALS, ids=str)
def test_the_mean_of_equal_values_is_the_value(dtype: torch.dtype, ranks: int) -> None:
    rows = [numbers(dtype, np.random.default_rng(ranks))] * ranks
    if dtype in (torch.float32, torch.float64):  # whose sums are not wider than themselves
        assert torch.allclose(mean(rows), rows[0], rtol=8 * torch.finfo(dtype).eps, atol=0.0)
    else:
        assert torch.equal(mean(rows), rows[0])


def test_large_slices_are_added_block_by_block() -> None:
    """One number among many leaves its type, in the second or the third sum."""
    for dtype in (torch.float32, torch.float64, torch.bfloat16):
        large = torch.finfo(dtype).max
        rows = [torch.full((200_000,), float(rank + 1), dtype=dtype) for rank in range(4)]
        for row, place in zip(rows, (150_000, 150_000, 7, 150_000), strict=True):
            row[place] = row[70_000] = large
        got = mean(rows)[[70_000, 150_000, 7, 8, -1]]
        want = torch.tensor([large, large / 4 * 3, large / 4, 2.5, 2.5], dtype=dtype)
        assert torch.equal(got, want), dtype


def test_sums_keep_the_meaning_that_torch_gives_them() -> None:
    """Integers wrap around, floats become infinite."""
    rows = [torch.tensor([200, 3], dtype=torch.uint8), torch.tensor([100, 4], dtype=torch.uint8)]
    assert mean(rows, average=False).tolist() == [44, 7]
    for dtype in (torch.float16, torch.bfloat16, torch.float32):
        large = torch.tensor([torch.finfo(dtype).max, 1.0, 2.0**-20], dtype=dtype)
        assert torch.equal(mean([large] * 3, average=False), large + large + large)

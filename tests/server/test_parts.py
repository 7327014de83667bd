"""Sums of machines, added to the sum of all: means and sums equal those without machines (L1)."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from gradsum.server.reduce.adder import Adder
from gradsum.server.reduce.buffers import SumResult, wider

LARGE = {
    "int8": [100, 127, -128],
    "uint8": [200, 255, 3],
    "int16": [32_000, 32_767, -32_768],
    "int32": [2**31 - 1, 2_000_000_000, -(2**31)],
    "int64": [2**63 - 1, 2**62, -(2**63)],
    "float32": [3e38, 2e38, 1.5],
    "float64": [1e300, 2.5, -7.0],
    "float16": [60_000, 60_000, 0.5],
}


def add(wire: str, parts: list[tuple[Any, bool]], *, mean: bool) -> Any:
    first, *rest = parts
    accumulator = Adder().start(wire, first[0], mean, wide=first[1])
    for payload, wide in rest:
        accumulator.add(payload, wide)
    return accumulator


def bytes_of(values: Any, wire: str) -> bytearray:
    return bytearray(np.asarray(values, wire).tobytes())


def result(total: SumResult, wire: str) -> list[float]:
    found = np.frombuffer(total.payload, wire)
    if np.issubdtype(found.dtype, np.integer):
        return (found // total.divisor).tolist()  # type: ignore[no-any-return]
    return (found.astype("f8") * 2.0**total.exponent / total.divisor).tolist()  # type: ignore[no-any-return]


@pytest.mark.parametrize("mean", [True, False])
@pytest.mark.parametrize("wire", LARGE)
def test_l1_machines_give_what_their_ranks_give_alone(wire: str, mean: bool) -> None:
    """Three machines with 3, 1 and 2 ranks, whose numbers do not fit their type when added."""
    ranks = [np.roll(LARGE[wire], turn) for turn in range(6)]
    flat = add(wire, [(bytes_of(row, wire), False) for row in ranks], mean=mean)
    parts = []
    for here in (ranks[:3], ranks[3:4], ranks[4:]):
        one = add(wire, [(bytes_of(row, wire), False) for row in here], mean=mean).partial_sum()
        size = memoryview(one.payload).nbytes
        assert size == len(ranks[0]) * np.dtype(wire).itemsize * (wider(wire)[1] if one.wide else 1)
        parts.append((one.payload, one.wide))
    levels = add(wire, parts, mean=mean)
    wanted = result(flat.finish(6, mean), wire)
    assert result(levels.finish(6, mean), wire) == pytest.approx(wanted, rel=1e-3)


def test_a_part_that_fits_takes_no_more_bytes() -> None:
    """Also of integers, though they are added in a wider type."""
    for wire, values in {"int8": [3, 4], "int64": [5, -6], "float16": [1.5, 2.0]}.items():
        given = [(bytes_of(values, wire), False)] * 2
        part = add(wire, given, mean=True).partial_sum()
        assert not part.wide
        assert np.frombuffer(part.payload, wire).tolist() == [2 * value for value in values]


def test_bfloat16_parts_are_rounded_once_for_each_machine() -> None:
    one = bytearray(np.array([1.0, 3.0], "f4").view("u4").__rshift__(16).astype("u2").tobytes())
    part = add(
        "bfloat16", [(bytearray(one), False), (bytearray(one), False)], mean=True
    ).partial_sum()
    total = add("bfloat16", [(part.payload, part.wide), (bytearray(one), False)], mean=True)
    payload, exponent, divisor = total.finish(3, True)
    bits = np.frombuffer(payload, "u2").astype("u4") << 16
    assert (bits.view("f4").tolist(), exponent, divisor) == ([1.0, 3.0], 0, 1)

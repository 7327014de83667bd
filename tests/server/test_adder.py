"""The adder against a naive sum, for every dtype that travels (S2)."""

from __future__ import annotations

import itertools
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from gradsum.proto.dtypes import HALVES, SIZES
from gradsum.server.reduce.adder import Adder

INTEGERS = [wire for wire in SIZES if "int" in wire]
FLOATS = ["float32", "float64"]


def total(
    wire: str, payloads: list[Any], members: int | None = None, mean: bool = False
) -> tuple[bytes, int]:
    """The sum of payloads in this order; bytes and exponent."""
    accumulator = Adder().start(wire, payloads[0], mean)
    for payload in payloads[1:]:
        accumulator.add(payload)
    result, exponent, divisor = accumulator.finish(members or len(payloads), mean)
    assert mean or divisor == (members or len(payloads))
    return bytes(result), exponent


@given(st.sampled_from(INTEGERS), st.integers(1, 6), st.integers(0, 40), st.integers(0, 999))
def test_integers_are_summed_exactly_and_wrap_around(
    wire: str, ranks: int, size: int, seed: int
) -> None:
    info = np.iinfo(wire)
    rows = np.random.default_rng(seed).integers(
        info.min, info.max, (ranks, size), dtype=wire, endpoint=True
    )
    want = np.array([sum(map(int, column)) for column in rows.T], dtype=object) % 2**info.bits
    got, exponent = total(wire, [bytearray(row.tobytes()) for row in rows])
    wrapped = np.frombuffer(got, wire).astype(object) % 2**info.bits
    assert exponent == 0
    assert (wrapped == want).all()


@given(st.sampled_from(FLOATS), st.integers(1, 6), st.integers(0, 40), st.integers(0, 999))
def test_floats_are_added_one_after_another_in_their_own_precision(
    wire: str, ranks: int, size: int, seed: int
) -> None:
    rows = (np.random.default_rng(seed).standard_normal((ranks, size)) * 1e3).astype(wire)
    want = rows[0].copy()
    for row in rows[1:]:
        want += row
    assert total(wire, [bytearray(row.tobytes()) for row in rows]) == (want.tobytes(), 0)


def halves(wire: str, values: Any) -> bytearray:
    tensor = torch.tensor(values).to(getattr(torch, wire))
    return bytearray(tensor.view(torch.uint8).numpy().tobytes())


def widened(wire: str, payload: bytes | bytearray) -> torch.Tensor:
    return torch.frombuffer(bytearray(payload), dtype=getattr(torch, wire)).double()


@settings(deadline=None)
@given(st.sampled_from(sorted(HALVES)), st.integers(2, 9), st.integers(1, 40), st.integers(0, 999))
def test_half_types_are_summed_wide_and_rounded_once(
    wire: str, ranks: int, size: int, seed: int
) -> None:
    rng = np.random.default_rng(seed)
    payloads = [halves(wire, rng.standard_normal(size) * 50) for _ in range(ranks)]
    wide = torch.zeros(size, dtype=torch.float32)
    for payload in payloads:
        wide += widened(wire, payload).float()
    want = wide.to(getattr(torch, wire)).double()
    got, exponent = total(wire, [bytearray(payload) for payload in payloads])
    assert exponent == 0
    assert torch.equal(widened(wire, got), want)
    want = (wide / ranks).to(getattr(torch, wire)).double()
    got, exponent = total(wire, [bytearray(payload) for payload in payloads], mean=True)
    assert exponent == 0
    assert torch.equal(widened(wire, got), want)


@settings(deadline=None)
@given(st.integers(2, 40), st.integers(1, 40), st.sampled_from((65_504.0, -65_504.0, 60_000.0)))
def test_a_sum_that_leaves_its_type_is_scaled(present: int, absent: int, value: float) -> None:
    """float16 ends at 65504; who has pushed float32 as float16 can hold the sum."""
    members = present + absent
    got, exponent = total("float16", [halves("float16", [value]) for _ in range(present)], members)
    assert 2 ** (exponent - 1) < members <= 2**exponent
    assert widened("float16", got).item() * 2**exponent == pytest.approx(value * present, rel=1e-3)


@pytest.mark.parametrize("wire", sorted(HALVES))
def test_every_half_number_is_widened_and_rounded_as_torch_does(wire: str) -> None:
    """All 65536 of them, alone in a block or beside infinities and NaNs; and what lies between."""
    bits = np.arange(1 << 16, dtype="u2")
    finite = bits[np.isfinite(widened(wire, bits.tobytes()).numpy())]
    for each in (bits, finite):
        zeros = bytes(2 * each.size)
        got, _ = total(wire, [bytearray(each.tobytes()), zeros, zeros], mean=True, members=4)
        want = (widened(wire, each.tobytes()).float() / 4).to(getattr(torch, wire)).double()
        assert torch.equal(widened(wire, got).nan_to_num(7.0), want.nan_to_num(7.0))
    pair = [bytearray(finite.tobytes()), np.roll(finite, 1).tobytes()]
    want = (widened(wire, pair[0]) + widened(wire, pair[1])) / 2
    got, _ = total(wire, pair, mean=True)
    assert torch.equal(widened(wire, got), want.to(getattr(torch, wire)).double())


@pytest.mark.parametrize("wire", sorted(HALVES))
def test_one_half_payload_is_passed_on_as_it_came(wire: str) -> None:
    payload = halves(wire, [1.5, -2.0, 65_000.0])
    accumulator = Adder().start(wire, payload, True)
    assert accumulator.finish(4, True) == (payload, 0, 4)


@pytest.mark.parametrize("wire", sorted(SIZES))
def test_an_empty_slice_has_an_empty_sum(wire: str) -> None:
    for mean in (False, True):
        assert total(wire, [b"", b"", b""], mean=mean)[0] == b""


@pytest.mark.parametrize("wire", sorted(SIZES))
def test_memory_that_cannot_be_written_is_left_alone(wire: str) -> None:
    payloads = [bytes(8) if wire not in HALVES else bytes(halves(wire, [1.0, 2.0]))] * 3
    copies = [bytes(payload) for payload in payloads]
    for count, mean in itertools.product((1, 2, 3), (False, True)):
        total(wire, payloads[:count], 3, mean)
        assert payloads == copies


def test_the_first_payload_becomes_the_accumulator() -> None:
    first = bytearray(np.array([1, 2], "float32").tobytes())
    accumulator = Adder().start("float32", first, True)
    accumulator.add(np.array([10, 20], "float32").tobytes())
    payload, _, _ = accumulator.finish(2, True)
    assert payload is first
    assert np.frombuffer(first, "float32").tolist() == [11, 22]


@pytest.mark.parametrize("wire", [*FLOATS, *sorted(HALVES)])
def test_infinities_and_nans_go_through(wire: str) -> None:
    one, two = [float("inf"), float("nan"), 1.0], [1.0, 1.0, float("-inf")]
    if wire in HALVES:
        got, _ = total(wire, [halves(wire, one), halves(wire, two)])
        result = widened(wire, got).tolist()
    else:
        rows = [bytearray(np.array(row, wire).tobytes()) for row in (one, two)]
        result = np.frombuffer(total(wire, rows)[0], wire).tolist()
    assert result[0] == float("inf")
    assert result[1] != result[1]
    assert result[2] == float("-inf")

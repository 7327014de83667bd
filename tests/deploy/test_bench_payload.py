"""The benchmark's numbers: they are like gradients, and one wrong element is seen."""

from __future__ import annotations

import functools

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from gradsum.deploy.inspect.bench.pattern import MAX_RANKS
from gradsum.deploy.inspect.bench.payload import Payload, shapes

WIRES = {"fp32": torch.float32, "fp16": torch.float16, "bf16": torch.bfloat16}
COUNTS = [5500, 5462, 5422]
every_wire = pytest.mark.parametrize("wire", WIRES)


payload_of = functools.cache(functools.partial(Payload, COUNTS))


def filled(
    rank: int, round_number: int, wire: str = "fp32", precision: str = "fp32"
) -> list[torch.Tensor]:
    tensors = [torch.empty(count) for count in COUNTS]
    payload_of(rank, 1, wire, precision).fill(tensors, round_number)
    return tensors


def summed(
    size: int, round_number: int, wire: str = "fp32", precision: str = "fp32"
) -> list[torch.Tensor]:
    """The right sums, added in rank order by the wire's own type."""
    dtype = torch.bfloat16 if precision == "bf16" else WIRES[wire]
    total = [torch.zeros(count, dtype=dtype) for count in COUNTS]
    for rank in range(size):
        for sum_, tensor in zip(total, filled(rank, round_number, wire, precision), strict=True):
            sum_ += tensor.to(dtype)
    return total if precision == "bf16" else [tensor.float() for tensor in total]


@given(st.integers(0, 10**7), st.integers(1, 200))
def test_tensors_are_equal_to_one_element_and_make_up_the_bytes(
    elements: int, tensors: int
) -> None:
    counts = shapes(4 * elements, tensors)
    assert len(counts) == tensors
    assert sum(counts) == elements
    assert max(counts) - min(counts) <= 1


@every_wire
@pytest.mark.parametrize("size", [1, 2, 3, 8])
@pytest.mark.parametrize("round_number", [0, 1, 507, 508, 100_000])
def test_a_right_sum_has_no_wrong_element(wire: str, size: int, round_number: int) -> None:
    payload = Payload(COUNTS, 0, size, wire)
    assert payload.check(summed(size, round_number, wire), round_number).elements == 0


@pytest.mark.parametrize("precision", ["fp32", "amp", "amp-fp16", "bf16"])
@pytest.mark.parametrize("size", [2, 3, 7])
def test_sums_and_means_of_every_precision_are_right(precision: str, size: int) -> None:
    payload = Payload(COUNTS, 0, size, precision=precision)
    sums = summed(size, 6, precision=precision)
    assert payload.check(sums, 6).elements == 0
    assert payload.check([tensor / size for tensor in sums], 6, divisor=size).elements == 0
    assert payload.check(sums, 6, divisor=size).elements > 0.9 * sum(COUNTS)


@pytest.mark.parametrize(
    ("precision", "zero_bits"), [("fp32", 0), ("amp", 16), ("amp-fp16", 13), ("bf16", 16)]
)
def test_numbers_are_gaussian_use_their_precision_and_differ_by_rank(
    precision: str, zero_bits: int
) -> None:
    first, second = (torch.cat(filled(rank, 0, precision=precision)) for rank in (0, 1))
    assert (first.mean(), first.std()) == pytest.approx((0, 1), abs=0.05)
    assert abs((first * second).mean()) < 0.05
    bits = first.view(torch.int32)
    assert not (bits & ((1 << zero_bits) - 1)).any()
    assert (bits >> zero_bits & 1).float().mean() == pytest.approx(0.5, abs=0.05)


def test_the_last_bit_of_an_exact_sum_is_checked() -> None:
    sums = summed(4, 6, precision="amp")
    off = [torch.nextafter(tensor, torch.tensor(torch.inf)) for tensor in sums]
    assert Payload(COUNTS, 0, 4, precision="amp").check(off, 6).elements > 0.99 * sum(COUNTS)


def test_a_long_tensor_is_checked_to_its_end() -> None:
    tensor = torch.empty(400_000)
    payload = Payload([len(tensor)], 0, 1)
    payload.fill([tensor], 2)
    assert payload.check([tensor], 2).elements == 0
    tensor[-1] = torch.nextafter(tensor[-1], torch.tensor(torch.inf))
    assert payload.check([tensor], 2)[:3] == (1, 0, 399_999)


@every_wire
def test_the_largest_job_is_checked_and_the_next_is_refused(wire: str) -> None:
    size = MAX_RANKS[wire]
    payload = Payload(COUNTS, 0, size, wire)
    assert payload.check(summed(size, 5, wire), 5).elements == 0
    assert payload.check(summed(size - 1, 5, wire), 5).elements > 0.6 * sum(COUNTS)
    with pytest.raises(ValueError, match=f"{size + 1} ranks"):
        Payload(COUNTS, 0, size + 1, wire)


@given(st.sampled_from(sorted(WIRES)), st.data())
def test_one_wrong_element_is_found_and_named(wire: str, data: st.DataObject) -> None:
    tensors = summed(2, 4, wire)
    tensor = data.draw(st.integers(0, 2))
    offset = data.draw(st.integers(0, len(tensors[tensor]) - 1))
    right = tensors[tensor][offset].item()
    got = data.draw(st.sampled_from([right + 1, right - 1, float("inf"), float("nan")]))
    tensors[tensor][offset] = got
    wrong = payload_of(0, 2, wire).check(tensors, 4)
    assert wrong[:3] == (1, tensor, offset)
    assert wrong.expected == pytest.approx(right, rel=2**-8)


@every_wire
def test_what_a_broken_service_would_return_is_wrong_nearly_everywhere(wire: str) -> None:
    """Each of these is a bug that the benchmark is there to see."""

    def pushed(rank: int, round_number: int, tensor: int) -> torch.Tensor:
        return filled(rank, round_number, wire)[tensor][:5400]

    def summed_up(round_number: int, tensor: int) -> torch.Tensor:
        return torch.stack([pushed(rank, round_number, tensor) for rank in range(3)]).sum(0)

    right, others = summed_up(9, 0), summed_up(9, 1)
    bugs = {
        "not summed": pushed(0, 9, 0),
        "one left out": right - pushed(2, 9, 0),
        "one twice": right + pushed(1, 9, 0),
        "one twice and one left out": right + pushed(1, 9, 0) - pushed(2, 9, 0),
        "the round before": summed_up(8, 0),
        "one of the round before": right - pushed(1, 9, 0) + pushed(1, 8, 0),
        "another tensor": others,
        "one of another tensor": right - pushed(1, 9, 0) + pushed(1, 9, 1),
        "average": right / 3,
        "shifted by one": right.roll(1),
        "a slice at the wrong place": right.roll(1024),
    }
    payload = Payload([5400, 5400], 0, 3, wire)
    assert payload.check([right, others], 9).elements == 0
    for bug, result in bugs.items():
        assert payload.check([result, others], 9).elements > 4800, bug

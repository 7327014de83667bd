"""Codings against models that take one number at a time."""

from __future__ import annotations

import math
import struct
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from gradsum.errors import ConfigError
from gradsum.proto.codings.coding import Array, Coding
from gradsum.proto.codings.names import form_of, parse, wire_of

NAMES = [
    "int8",
    "fp8",
    "onebit",
    "onebit+ef",
    "dithering:1+ef",
    "topk:0.01",
    "randomk:0.01",
    "dithering:1",
    "dithering:7",
    "dithering:127",
]


def f4(value: float) -> float:
    return float(np.float32(value))


def fp8_numbers() -> list[float]:
    """All positive numbers of the format, by its definition."""
    small = [m / 8 * 2.0**-6 for m in range(8)]
    return small + [(1 + m / 8) * 2.0 ** (e - 7) for e in range(1, 16) for m in range(8)][:-1]


def int8(block: list[float]) -> list[float]:
    top = max(map(abs, block))
    steps, scale = f4(127 / top) if top else 0.0, f4(top / 127)
    return [f4(round(f4(x * steps)) * scale) for x in block]


def fp8(block: list[float]) -> list[float]:
    top = max(map(abs, block))
    steps, scale = f4(448 / top) if top else 0.0, f4(top / 448)
    known = fp8_numbers()

    def near(x: float) -> float:
        size = abs(f4(x * steps))
        place = min(range(len(known)), key=lambda i: (abs(known[i] - size), i % 2))
        return f4(math.copysign(known[place], x) * scale)

    return [near(x) for x in block]


def topk(block: list[float]) -> list[float]:
    kept = sorted(block, key=abs, reverse=True)[: round(0.01 * len(block))]
    return [x if abs(x) >= abs(kept[-1]) else 0.0 for x in block]


@pytest.mark.parametrize(("name", "model"), [("int8", int8), ("fp8", fp8), ("topk:0.01", topk)])
def test_each_number_is_that_of_the_model(
    name: str, model: Callable[[list[float]], list[float]]
) -> None:
    coding = parse(name).coding
    random = np.random.default_rng(3)
    numbers = random.standard_normal((3, coding.block)).astype("f4") * [[1e-3], [1.0], [1e6]]
    numbers = numbers.astype("f4")
    numbers[0, 5:90] = 0
    found = coding.decode(coding.encode(numbers, 0))
    for row, expected in zip(found, numbers, strict=True):
        assert row.tolist() == model(expected.tolist())


def test_onebit_keeps_signs_and_the_mean_size() -> None:
    coding = parse("onebit").coding
    numbers = np.random.default_rng(1).standard_normal((2, coding.block)).astype("f4")
    found = coding.decode(coding.encode(numbers, 0))
    assert ((found < 0) == (numbers < 0)).all()
    for row, given_ in zip(found, numbers, strict=True):
        assert np.unique(np.abs(row)).size == 1
        assert abs(row[0]) == pytest.approx(sum(map(abs, given_.tolist())) / coding.block, rel=1e-5)


def test_dithering_chooses_a_neighbour_and_is_right_on_average() -> None:
    coding = parse("dithering:4").coding
    numbers = np.random.default_rng(2).uniform(-1, 1, (1, coding.block)).astype("f4")
    top = float(np.abs(numbers).max())
    total = np.zeros_like(numbers, "f8")
    for turn in range(400):
        found = coding.decode(coding.encode(numbers, turn))
        assert np.abs(found - numbers).max() < top / 4 * 1.001
        assert np.allclose(found / top * 4, np.rint(found / top * 4), atol=1e-5)
        total += found
    assert np.abs(total / 400 - numbers).max() < 5 * top / 8 / math.sqrt(400)


def test_randomk_sends_the_same_places_on_all_ranks_and_others_in_each_turn() -> None:
    coding = parse("randomk:0.01").coding
    one, other = np.random.default_rng(4).uniform(1, 2, (2, 8, coding.block)).astype("f4")
    a, b = coding.encode(one, 7), coding.encode(other, 7)
    total = coding.decode(a) + coding.decode(b)
    assert np.array_equal(coding.read(coding.reply(total, a)).reshape(total.shape), total)
    seen = set()
    for turn in range(300):
        (places,) = np.nonzero(coding.decode(coding.encode(one[:1], turn))[0])
        assert len(places) == 41
        seen.update(places.tolist())
    assert len(seen) > 0.9 * coding.block  # 1 - (1 - 0.01) ** 300 is 0.95


def sums(coding: Coding, pushes: Array) -> Array:
    coded = [coding.encode(push, 5) for push in pushes]
    total = np.zeros_like(pushes[0])
    for each in coded:
        coding.add(each, total)
    return coding.read(coding.reply(total, coded[0])).reshape(total.shape)


@pytest.mark.parametrize("name", ["topk:0.01", "randomk:0.01"])
def test_the_sum_of_chosen_numbers_is_exact(name: str) -> None:
    coding = parse(name).coding
    pushes = np.random.default_rng(5).standard_normal((4, 6, coding.block)).astype("f4")
    expected = sum(coding.decode(coding.encode(push, 5)) for push in pushes)
    assert np.array_equal(sums(coding, pushes), expected)


def test_a_full_sum_of_topk_takes_no_more_than_all_numbers() -> None:
    coding = parse("topk:0.5").coding
    pushes = np.random.default_rng(5).standard_normal((4, 2, coding.block)).astype("f4")
    coded = [coding.encode(push, 0) for push in pushes]
    total = sum(map(coding.decode, coded))
    reply = coding.reply(total, coded[0])
    assert reply.nbytes == 4 + total.nbytes
    assert np.array_equal(coding.read(reply), total)


@pytest.mark.parametrize("name", NAMES)
def test_zeros_stay_zeros_and_infinities_are_not_lost(name: str) -> None:
    coding = parse(name).coding
    assert not coding.decode(coding.encode(np.zeros((2, coding.block), "f4"), 1)).any()
    numbers = np.ones((3, coding.block), "f4")
    numbers[1] = math.inf
    numbers[2] = math.nan
    found = coding.decode(coding.encode(numbers, 1))
    assert np.isfinite(found[0]).all()
    assert not np.isfinite(found[1]).all()
    assert not np.isfinite(found[2]).all()


@pytest.mark.parametrize("name", [*NAMES, "randomk:0.001"])
@pytest.mark.parametrize("value", [math.inf, -math.inf, math.nan])
def test_one_strange_number_is_not_lost_wherever_it_is(name: str, value: float) -> None:
    coding = parse(name).coding
    numbers = np.ones((2, coding.block), "f4")
    numbers[1, 7] = value
    found = coding.decode(coding.encode(numbers, 1))
    assert np.isfinite(found[0]).all()
    assert not np.isfinite(found[1]).all()


def test_tiny_numbers_become_zeros_and_not_nan() -> None:
    for name in ("int8", "fp8", "dithering:7"):
        coding = parse(name).coding
        for size in (1e-45, 1e-38, 1e-36, 1e-34):
            found = coding.decode(coding.encode(np.full((1, coding.block), size, "f4"), 0))
            assert np.isfinite(found).all() and np.abs(found).max() <= 1.1 * size, (name, size)


def test_damaged_sums_are_recognised() -> None:
    for name in NAMES:
        form = parse(name)
        push = form.coding.encode(np.ones((2, form.coding.block), "f4"), 0)
        whole = form.coding.reply(form.coding.decode(push), push)
        length = 2 * form.coding.block_bytes
        assert form.valid_sum(whole, length)
        for damaged in (whole[:3], whole[:-1], whole[: whole.size // 2]):
            assert not form.valid_sum(damaged, length), name
        assert not form.valid_sum(whole, 3 * form.coding.block_bytes)
    huge = np.frombuffer(np.array([-(2**31)], "<i4").tobytes(), np.uint8)
    assert not parse("topk:0.01").valid_sum(huge, 246)


@settings(max_examples=30, deadline=None)
@given(st.sampled_from(NAMES), st.data())
def test_no_number_breaks_a_coding_and_equal_ones_give_equal_bytes(name: str, data: Any) -> None:
    coding = parse(name).coding
    few = data.draw(arrays(np.float32, 8, elements=st.floats(width=32)))
    numbers = np.resize(few, (2, coding.block)).astype("f4")
    coded = coding.encode(numbers, 9)
    assert coded.shape == (2, coding.block_bytes)
    assert np.array_equal(coded, coding.encode(numbers.copy(), 9))
    assert coding.decode(coded).shape == numbers.shape


@pytest.mark.parametrize(
    ("text", "place", "hint"),
    [
        ("int9", 1, "valid compressions are"),
        ("int8:3", 5, "no number"),
        ("topk", 5, "fraction of elements"),
        ("topk:2", 6, "between 0 and 1"),
        ("topk:0", 6, "between 0 and 1"),
        ("topk:x+ef", 6, "fraction"),
        ("topk:1e-2", 6, "fraction"),
        ("dithering:128", 11, "1 to 127"),
        ("onebit+fe", 8, "options are"),
        ("onebit+ef+ef", 11, "once"),
        ("int8+nesterov:1", 15, "momentum"),
        ("", 1, "valid compressions are"),
        ("randomk:nan", 9, "fraction"),
        ("int8+", 6, "options are"),
    ],
)
def test_a_text_that_makes_no_sense_says_where(text: str, place: int, hint: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse(text)
    assert f"at character {place} " in caught.value.message
    assert hint in (caught.value.hint or "")


def test_a_wire_type_names_coding_options_and_block() -> None:
    assert wire_of("topk:0.01+ef+nesterov:0.9") == "topk:0.01+ef+nesterov:0.9/4096"
    form = form_of("topk:0.01+ef+nesterov:0.9/4096")
    assert form is not None
    assert (form.kind, form.feedback, form.momentum, form.coding.block_bytes) == (
        "topk",
        True,
        0.9,
        246,
    )
    assert form_of("int8") is None  # whole numbers
    assert form_of("int8/128") is form_of("zip/9") is None


def test_bytes_are_those_of_the_format() -> None:
    numbers = np.zeros((1, 256), "f4")
    numbers[0, :3] = 127, -64, 0.4
    coded = parse("int8").coding.encode(numbers, 0)[0].tobytes()
    assert coded == struct.pack("<f", 1.0) + bytes([127, 192, 0]) + bytes(253)


@pytest.mark.parametrize("name", ["randomk:0.01", "randomk:0.9"])
@pytest.mark.parametrize("seeds", [(5, 5, 5), (5, 5, 900), (1, 2, 3)])
def test_the_sum_of_randomk_is_exact_whatever_the_seeds(name, seeds):
    coding = parse(name).coding
    values = np.random.default_rng(5).standard_normal((3, 2, coding.block)).astype("f4")
    pushes = list(map(coding.encode, values, seeds, strict=True))
    total = sum(map(coding.decode, pushes))
    reply = coding.reply(total, pushes[0])
    assert coding.valid_sum(reply, 2)
    assert not any(coding.valid_sum(reply[:size], 2) for size in (*range(12), -1))
    assert np.array_equal(coding.read(reply), total)
    assert reply.size <= 4 + (pushes[0] if len(set(seeds)) == 1 else total).nbytes


@pytest.mark.parametrize("name", ["onebit+ef", "dithering:1+ef", "dithering:7+ef", "int8+ef"])
def test_with_feedback_replies_average_to_the_true_sum(name):
    coding, steps = parse(name).coding, 400
    gradients = np.random.default_rng(6).standard_normal((2, 1, coding.block)).astype("f4")
    gradients[1] *= 3  # the sign of the sum is always that of this rank
    residuals, received = np.zeros_like(gradients), 0
    for step in range(steps):
        residuals += gradients
        pushes = [coding.encode(each, step) for each in residuals]
        sent = np.stack([coding.decode(push) for push in pushes])
        residuals -= sent
        received += coding.read(coding.reply(sent.sum(0), pushes[0]))
    expected = gradients.sum(0)
    assert np.linalg.norm(received / steps - expected) < 0.1 * np.linalg.norm(expected)


@pytest.mark.parametrize("name", NAMES)
def test_a_reply_depends_neither_on_slices_nor_on_the_loss_scale(name):
    coding = parse(name).coding
    pushes = np.random.default_rng(7).standard_normal((2, 4, coding.block)).astype("f4")
    expected = sums(coding, pushes)
    assert np.array_equal(sums(coding, pushes * 1024), expected * 1024)
    coded = [coding.encode(push, 5)[3:] for push in pushes]
    reply = coding.reply(sum(map(coding.decode, coded)), coded[0])
    assert np.array_equal(coding.read(reply), expected[3:])


def test_dithering_never_rounds_past_its_last_level():
    coding = parse("dithering:127").coding
    values = np.random.default_rng(8).uniform(-2, 2, (8192, 1)).astype("f4").repeat(256, 1)
    assert coding.encode(values, 0)[:, 4:].max() == 254


def test_replies_have_the_bytes_of_the_format():
    total = np.resize(np.array([-2, 0, 2, 2], "f4"), (1, 1024))
    block = struct.pack("<f", 2) + bytes([0b10_10_01_00]) * 64
    assert parse("onebit+ef").coding.reply(total, total).tobytes() == 4 * block
    coding = parse("randomk:0.0003").coding
    push = coding.encode(np.full((1, 4096), 3, "f4"), 1)
    reply = coding.reply(coding.decode(push), push)
    assert reply.tobytes() == struct.pack("<iIf", 0, 0x9E3779B1, 3)

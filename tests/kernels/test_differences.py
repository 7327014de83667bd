"""Differences are lossless and small, and the kernel agrees with NumPy on every input and body.

Every buffer ends where its allocation does, so sanitize.py detects any access beyond it.
"""

import os
from collections import Counter
from unittest.mock import patch

import numpy as np
import pytest

from gradsum.errors import ProtocolError
from gradsum.proto import kernels
from gradsum.proto.differences import BLOCK, DENSE, RAW, SPARSE, apply_difference, encode_difference
from tests.kernels.payloads import payload
from tests.kernels.versions import draw_versions

ROUNDS = range(int(os.environ.get("FUZZ_ROUNDS", "1")))
each_width = pytest.mark.parametrize("width", [2, 4])


def encode(new, base, width):
    """Return the body that both forms write, and check that it restores ``new``."""
    bodies = set()
    for native in {kernels.native, None}:
        with patch.object(kernels, "native", native):
            bodies.add(encode_difference(payload(new, 3, True), known := payload(base, 1), width))
        assert bytes(known) == new.tobytes()
    (body,) = bodies
    assert apply(body, base, width) == new.tobytes()
    return body


def apply(body, base, width):
    """Return the result of both forms, or None if both refuse the body."""
    results, exact = set(), payload(np.frombuffer(body, "u1"), 0, True)
    for native in {kernels.native, None}:
        try:
            with patch.object(kernels, "native", native):
                apply_difference(exact, known := payload(base, 1), width)
            results.add(bytes(known))
        except ProtocolError:
            assert bytes(known) == base.tobytes()
            results.add(None)
    (result,) = results
    return result


@each_width
@pytest.mark.parametrize("seed", ROUNDS)
def test_any_change_is_restored_and_hardly_grows(width, seed):
    rng = np.random.default_rng([width, seed])
    for _ in range(150):
        base, new = draw_versions(rng, width)
        body = encode(new, base, width)
        assert (not body) == np.array_equal(new, base)
        assert len(body) <= new.size + new.size // (BLOCK * width) + 1


@each_width
@pytest.mark.parametrize("length", [0, 1, 95, 4 * BLOCK + 37])
def test_a_single_changed_bit_is_found(width, length):
    base = np.full(length, 255, "u1")  # NaNs
    assert encode(base, base, width) == b""
    for at in range(length)[-95:]:
        new = base.copy()
        new[at] ^= 1 << at % 8
        assert 0 < len(encode(new, base, width)) < 100


@pytest.mark.parametrize(
    ("width", "steps", "body"),
    [
        (2, [0] * 8 + [0, 1, 0, -1, 0, 0, 2, 0], "02 01 02 4a 05 04 00 00"),  # as in wire.md
        (4, [256, -257, 258, 259, 384, 1, 0, 512], "27 00 0001040600020000 10 9f 20 00"),
        (2, [0] * BLOCK + [0x7F01] * 8, "00 01" + "017f" * 8),
    ],
    ids=["sparse", "dense", "raw"],
)
def test_golden_bodies(width, steps, body):
    new = np.append(np.array(steps, f"<i{width}").view("u1"), np.uint8(0xEE))
    assert encode(new, np.zeros_like(new), width) == bytes.fromhex(body + "ee")


@pytest.mark.parametrize(
    ("rate", "limits"), [(1e-6, (0.25, 0.8, 11.5)), (2e-5, (1.25, 2.8, 16)), (3e-4, (3.7, 6.7, 20))]
)
def test_the_bits_of_an_optimizer_step(rate, limits):
    weights, update = np.random.default_rng(0).standard_normal((2, 8 * BLOCK), "f4")
    pair = np.stack([0.02 * weights, 0.02 * weights + 0.3 * rate * update])
    forms = (pair.view("u4") >> 16).astype("u2"), pair.astype("f2"), pair
    for (base, new), limit in zip(forms, limits, strict=True):
        assert 8 * len(encode(new, base, new.itemsize)) / new.size < limit


@each_width
def test_frozen_weights_cost_almost_nothing(width):
    base, new = np.zeros((2, 1 << 20), "u1")
    new[30_001:34_001] = np.random.default_rng(0).integers(256, size=4000)
    assert len(encode(new, base, width)) < 4500


def invent_block(rng, groups, width):
    """Return a block whose sizes agree, but which may exceed a limit or overflow its codes."""

    def draw_bitmap(count, density):
        bits = rng.random(count) < density
        return np.packbits(bits, bitorder="little").tobytes(), int(bits.sum())

    mode, order = rng.choice([SPARSE, DENSE]), int(rng.integers(8 * width + 2))
    marks, marked = draw_bitmap(groups, rng.choice([0, 0.1, 1]))
    count = 8 * (marked if mode == SPARSE else groups - marked)
    body = bytes([mode + 4 * order]) + draw_bitmap(len(marks), 1)[0] + marks
    body += rng.bytes(count // 8 * order)
    for density in [rng.choice([0.5, 1])] * rng.choice([0, 3, 32, 33]) + [0]:
        level, count = draw_bitmap(count, density)
        body += level + draw_bitmap(count, 0.5)[0]
    return body


@each_width
@pytest.mark.parametrize("seed", ROUNDS)
def test_mutated_and_invented_bodies(width, seed):
    rng, refused = np.random.default_rng([width, seed]), Counter()
    for case in range(100):
        if case % 2:
            base, new = draw_versions(rng, width)
            body = encode_difference(new, base.copy(), width)
        else:
            groups = rng.choice([1, 9, 65, BLOCK // 8, rng.integers(1, BLOCK // 8)])
            base, body = np.zeros(8 * groups * width, "u1"), invent_block(rng, groups, width)
        refused[apply(body, base, width) is None] += 1
        for _ in range(6):
            at = rng.integers(rng.choice([20, len(body) + 1]))
            removed, added = rng.choice([(1, 1), (1, 1), (0, 1), (1, 0), (len(body), 0), (9, 300)])
            mutated = body[:at] + rng.bytes(added) + body[at + removed :]
            refused[apply(mutated, base, width) is None] += 1
    assert min(refused[True], refused[False]) > 80


@each_width
def test_every_truncation_and_every_flipped_bit(width):
    new = np.random.default_rng(0).integers(-20, 20, 91).astype(f"i{width}")
    new[8:64] = 0
    body = encode(new, base := np.zeros_like(new), width)
    assert apply(body + b"\0", base, width) is None
    assert all(apply(body[:end], base, width) is None for end in range(1, len(body)))
    for bit in range(8 * len(body)):
        flipped = (int.from_bytes(body) ^ 1 << bit).to_bytes(len(body))
        assert apply(flipped, base, width) != new.tobytes()


@each_width
def test_the_limits_hold_even_if_the_sizes_agree(width):
    def is_valid(*body):
        return apply(bytes(body), np.zeros(8 * width, "u1"), width) is not None

    for count in range(64):
        assert is_valid(DENSE + 4 * count, 0, *[255] * count, 0) == (count < 8 * width)
        assert is_valid(DENSE, 0, *[255, 255] * count, 0) == (count <= 32)
        assert is_valid(4 * count) == is_valid(RAW + 4 * count, *bytes(8 * width)) == (count == 0)


@pytest.mark.parametrize("function", [encode_difference, apply_difference])
def test_a_mistake_of_the_caller_is_not_blamed_on_the_peer(function):
    memory = memoryview(bytearray(64))
    for arguments in (bytes(64), memory, 3), (memory, bytes(64), 2), (memory[1:], memory[:-1], 2):
        with pytest.raises(ValueError, match="must be"):
            function(*arguments)
    with pytest.raises(ValueError, match="base of 64"):
        encode_difference(bytes(62), memory, 2)

"""Blocks: payloads without their zeros, and back."""

from __future__ import annotations

import random

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradsum.errors import ProtocolError
from gradsum.proto.codings.blocks import BLOCK, COST, MIN_PAYLOAD_BYTES, pack, unpack


def rows(count: int, used: list[int], rest: int = 0) -> bytes:
    """Rows of 64 numbers, of which some are used, and bytes after the last one."""
    found = np.zeros((count, BLOCK // 4), "f4")
    found[used] = np.random.default_rng(1).standard_normal((len(used), BLOCK // 4))
    return found.tobytes() + bytes(range(1, rest + 1))


@settings(max_examples=60, deadline=None)
@given(st.integers(16, 300), st.floats(0, 1), st.integers(0, 60), st.randoms(use_true_random=False))
def test_what_is_packed_comes_back(
    count: int, share: float, rest: int, dice: random.Random
) -> None:
    payload = rows(count, [r for r in range(count) if dice.random() < share], rest)
    packed = pack(payload)
    if packed is not None:
        assert bytes(unpack(packed, len(payload))) == payload


def test_never_more_than_2_percent_above_the_smaller_form() -> None:
    for touched in (1, 2, 5, 10, 25, 50, 75, 90, 95, 97, 99, 100):
        used = sorted(random.Random(touched).sample(range(10_000), 100 * touched))
        payload = rows(10_000, used)
        packed = pack(payload)
        sent = len(payload) if packed is None else len(packed)
        assert sent <= 1.02 * min(len(payload), len(used) * (BLOCK + 4)) + 4, touched


def test_small_and_full_payloads_are_left_alone() -> None:
    assert pack(bytes(MIN_PAYLOAD_BYTES - 1)) is None
    assert pack(rows(64, list(range(64)))) is None
    assert pack(bytes(MIN_PAYLOAD_BYTES)) == bytes(4)


def test_negative_zeros_and_halves_keep_their_bits() -> None:
    payload = bytearray(rows(64, []))
    payload[5 * BLOCK + 3] = 0x80
    packed = pack(payload)
    assert packed is not None and len(packed) == 4 + 4 + BLOCK
    assert bytes(unpack(packed, len(payload))) == payload


@pytest.mark.parametrize("cut", [0, 3, 4, 100, -1])
def test_damaged_bytes_are_refused(cut: int) -> None:
    payload = rows(64, [3, 9])
    packed = pack(payload)
    assert packed is not None
    with pytest.raises(ProtocolError):
        unpack(packed[:cut], len(payload))
    with pytest.raises(ProtocolError):
        unpack(packed, 4 * BLOCK)


@pytest.mark.parametrize(
    ("used", "rate", "packed"),
    [(0.5, 0.0, True), (0.5, 0.1 / COST, True), (0.5, 1 / COST, False), (0.01, 100 / COST, True)],
)
def test_a_payload_is_scanned_only_if_that_saves_time(monkeypatch, used, rate, packed):
    payload = rows(4096, random.Random(1).sample(range(4096), int(4096 * used)))
    if not packed:
        monkeypatch.setattr("gradsum.proto.codings.blocks.np", None)  # a scan would fail
    assert (pack(payload, rate) is not None) == packed


@pytest.mark.parametrize("zeros", [0.0, 0.5])
def test_scattered_zeros_cause_no_scan(monkeypatch, zeros):
    payload = (np.random.default_rng(1).random(1 << 18) >= zeros).astype("f4")
    monkeypatch.setattr("gradsum.proto.codings.blocks.np", None)
    assert pack(payload) is None

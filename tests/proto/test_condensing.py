"""Condensing, with the C extension and without it: levels, rows of zeros, and invalid bodies."""

import numpy as np
import pytest

from gradsum.errors import ProtocolError
from gradsum.proto import condensing, kernels
from gradsum.proto.condensing import (
    EVERYTHING,
    MIN_PAYLOAD_BYTES,
    NOTHING,
    ROW,
    ZERO_ROWS,
    condense,
    find_level,
    open_body,
)
from gradsum.proto.dtypes import CODES
from tests.kernels import reference
from tests.kernels.gradients import draw_case, draw_payload
from tests.kernels.mutations import draw_bodies, expect
from tests.kernels.payloads import needs_kernels

FLOAT32 = CODES["float32"]


@pytest.fixture(params=[pytest.param("kernels", marks=needs_kernels), "numpy"])
def level(request, monkeypatch):
    """The highest level of a process with the C extension, or of one without it."""
    if request.param == "numpy":
        monkeypatch.setattr(kernels, "native", None)
    return find_level(True)


def rows(count, used, rest=0):
    """Rows of 64 numbers, of which some are used, and bytes after the last one."""
    found = np.zeros((count, ROW // 4), "f4")
    found[used] = np.random.default_rng(1).standard_normal((len(used), ROW // 4), "f4")
    return found.tobytes() + bytes(range(1, rest + 1))


def send(payload, level, encoding=FLOAT32, ranks=1):
    """Return the bytes that cross the link, after checking that they restore the payload."""
    payload = bytes(payload)
    body = condense(payload, encoding, ranks, level)
    if body is None:
        return payload
    sent = bytes(body)
    assert body.size == len(body) == len(sent)
    if len(sent) == len(payload):
        assert sent == payload
    else:
        restored = open_body(memoryview(sent), len(payload))
        assert restored.nbytes == len(restored) == len(payload)
        assert (type(restored) is memoryview) == (kernels.native is None)
        assert bytes(restored) == payload and not memoryview(restored).readonly
    return sent


def test_the_level_follows_the_setting_and_the_extension(level):
    assert level == (ZERO_ROWS if kernels.native is None else EVERYTHING)
    assert find_level(False) == NOTHING
    assert condense(rows(64, [3]), FLOAT32, 1, NOTHING) is None


@pytest.mark.parametrize("dtype", CODES)
def test_the_width_follows_the_type_and_the_level(level, dtype):
    payload = rows(64, range(20, 40), 8)
    width = {"float32": 4, "bfloat16": 2, "float16": 2}.get(dtype, 0) * (level == EVERYTHING)
    assert send(payload, level, CODES[dtype]) == reference.encode(payload, width)
    assert send(payload, ZERO_ROWS, CODES[dtype]) == reference.encode(payload, 0)


@needs_kernels
@pytest.mark.parametrize(("ranks", "divisor"), [(1, 1), (8, 1), (3, 3), (24, 3), (4095, 4095)])
def test_the_divisor_is_the_odd_part_of_the_ranks(ranks, divisor):
    payload = draw_payload(np.random.default_rng(0), 8192, 4, "autocast").view("f4") / ranks
    sent = send(payload, EVERYTHING, ranks=ranks)
    assert sent == reference.encode(payload, 4, divisor) and len(sent) < 0.37 * payload.nbytes


def test_rows_of_zeros_are_left_out_as_specified(level):
    rng, shortened = np.random.default_rng(0), 0
    for _ in range(200):
        payload = draw_case(rng, 0, 300)[0].tobytes()
        sent, wanted = send(payload, ZERO_ROWS), reference.encode(payload, 0)
        assert sent == payload or (sent == wanted and len(sent) <= 0.98 * len(payload))
        shortened += sent != payload
    assert shortened > 80


@pytest.mark.parametrize(
    "used", [[65_535], [65_536], [0, 131_072], range(65_535), range(2, 65_539)], ids=str
)
def test_runs_that_exceed_a_word(level, used):
    payload = np.zeros((used[-1] + 5_000, ROW), "u1")
    payload[used, 9] = 1
    assert send(payload, ZERO_ROWS) == reference.encode(payload, 0)


def test_a_long_end_of_zeros_returns(level):
    assert len(send(rows(140_000, [1], 5), level)) == 4 + 4 + ROW + 5


def test_embedding_gradients_cost_at_most_a_word_for_each_used_row(level):
    rng = np.random.default_rng(0)
    for count in (0, 1, 2, 3, 4, 5, 20, 100, 200, 500, 1000, 1500, 1800):
        for used in (rng.choice(2000, count, replace=False), range(7, 7 + count)):
            assert len(send(rows(2000, used, 12), level)) <= 4 + (4 + ROW) * count + 12


def test_nearly_full_payloads_are_at_most_2_percent_above_the_smaller_form(level):
    for percent in (90, 95, 97, 99, 100):
        used = np.random.default_rng(percent).choice(10_000, 100 * percent, replace=False)
        payload = rows(10_000, used)
        assert len(send(payload, level)) <= 1.02 * min(len(payload), len(used) * (ROW + 4)) + 4


def test_small_and_full_payloads_are_left_alone(level):
    assert condense(bytes(MIN_PAYLOAD_BYTES - 1), FLOAT32, 1, level) is None
    assert condense(rows(64, range(64)), FLOAT32, 1, ZERO_ROWS) is None
    assert send(bytes(MIN_PAYLOAD_BYTES), ZERO_ROWS) == bytes(4)
    noise = np.random.default_rng(0).bytes(100 * ROW)
    assert send(noise, level) == noise
    assert len(send(bytes(2 * ROW) + noise[2 * ROW :], ZERO_ROWS)) == 100 * ROW
    assert len(send(bytes(3 * ROW) + noise[3 * ROW :], ZERO_ROWS)) == 97 * ROW + 8


def test_a_negative_zero_keeps_its_row(level):
    payload = bytearray(rows(64, []))
    payload[5 * ROW + 3] = 0x80
    assert len(send(payload, level)) == 4 + 4 + ROW


@pytest.mark.parametrize("zeros", [0.0, 0.5, 0.9])
def test_scattered_zeros_cause_no_scan(level, monkeypatch, zeros):
    payload = (np.random.default_rng(1).random(1 << 18) >= zeros).astype("f4")
    monkeypatch.setattr(condensing, "np", None)  # a scan would fail
    assert condense(payload, FLOAT32, 1, ZERO_ROWS) is None


@pytest.mark.parametrize("cut", [0, 3, 4, 100, -1])
def test_damaged_bytes_are_refused(level, cut):
    payload = rows(64, [3, 9, 10, 11, 30])
    body = memoryview(send(payload, level))
    with pytest.raises(ProtocolError, match="no valid condensed form of 16384 bytes"):
        open_body(body[:cut], len(payload))
    with pytest.raises(ProtocolError):
        open_body(body, 30 * ROW)


def test_without_the_extension_exactly_the_valid_bodies_of_width_0_are_accepted(monkeypatch):
    monkeypatch.setattr(kernels, "native", None)
    rng, accepted = np.random.default_rng(0), 0
    for width in (0, 0, 0, 2, 4) * 60:
        for body, length in draw_bodies(rng, width, 8):
            wanted = expect(body, length)
            if wanted is None or body[-1]:
                with pytest.raises(ProtocolError):
                    open_body(memoryview(body), length)
            else:
                assert open_body(memoryview(body), length) == wanted
                accepted += 1
    assert accepted > 200

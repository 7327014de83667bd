"""The decoder accepts exactly the bodies that the reference accepts, and gives the same payload.

Every buffer ends where its allocation does, so sanitize.py detects any access beyond it.
"""

import os
from collections import Counter

import numpy as np
import pytest

from gradsum.errors import ProtocolError
from gradsum.proto import kernels
from gradsum.proto.condensing import open_body
from tests.kernels import reference
from tests.kernels.gradients import ROW
from tests.kernels.mutations import draw_bodies, draw_valid, expect
from tests.kernels.payloads import needs_kernels, payload

pytestmark = needs_kernels

ROUNDS = range(int(os.environ.get("FUZZ_ROUNDS", "1")))


def check(body, length):
    """Return whether a body is valid."""
    native, exact = kernels.native, payload(np.frombuffer(body, "u1"), 0, True)
    if (wanted := expect(body, length)) is None:
        with pytest.raises(ProtocolError, match="no valid condensed form"):
            open_body(exact, length)
        return False
    condensed, results = open_body(exact, length), []
    for source in (wanted, condensed):
        native.copy(out := np.empty(length, "u1"), 0, source)
        results.append([out.tobytes()])
        for code, size in enumerate((4, 2, 2)):
            if length % size == 0:
                native.divide(out := np.empty(length // size, "f4"), 0, source, code, 3)
                results[-1].append(out.tobytes())
        if length % 4 == 0:
            out = np.full(length // 4, 1.5, "f4")
            results[-1] += [native.add(out, 0, out, 0, source, 0, 1), out.tobytes()]
    assert results[0] == results[1]
    assert bytes(condensed) == wanted
    return True


@pytest.mark.parametrize("seed", ROUNDS)
@pytest.mark.parametrize("width", [0, 2, 4])
def test_mutated_and_invented_bodies(width, seed):
    rng = np.random.default_rng([width, seed])
    verdicts = Counter(check(*case) for _ in range(150) for case in draw_bodies(rng, width, 8))
    assert min(verdicts[True], verdicts[False]) > 150


@pytest.mark.parametrize("seed", ROUNDS)
@pytest.mark.parametrize("width", [0, 2, 4])
def test_every_truncation_and_every_bit_of_a_directory(width, seed):
    rng, words = np.random.default_rng([width, seed]), []
    while not 4 <= len(words) <= 16:
        data, words, length = draw_valid(rng, width)
    body = reference.join(data, words)
    assert check(body, length)
    for cut in {*range(1, 70), *range(max(len(body) - 70, 1), len(body) + 1)}:
        assert not check(body[cut:], length)
        check(body[:-cut], length)
        assert not check(bytes(cut) + body, length)
    for bit in range(32 * len(words)):
        changed = [word ^ (index == bit // 32) << bit % 32 for index, word in enumerate(words)]
        check(reference.join(data, changed), length)


@pytest.mark.parametrize("width", [2, 4])
def test_the_limits_of_a_descriptor_hold_even_if_the_sizes_agree(width):
    def is_valid(codes=(0, 0), tails=(0, 0), scaling=0, divisor=1):
        descriptor = reference.describe(127, *codes, *tails, 0, scaling)
        masks = [0x80000001] * (codes[1] + tails[1])
        data = rng.bytes(256 + 32 * (codes[0] + tails[0]) + 2 * len(masks))
        words = [1 | width << 24, width << 16, divisor, descriptor, *masks]
        return check(reference.join(data, words), width * ROW)

    rng = np.random.default_rng(0)
    for pair in np.ndindex(16, 16):
        assert is_valid(codes=pair) == (sum(pair) <= 8)
    for pair in np.ndindex(32, 32):
        assert is_valid(tails=pair) == (sum(pair) <= (16 if width == 4 else 0))
    for scaling in range(32):
        assert is_valid(scaling=scaling, divisor=3) == (scaling <= (2 if width == 4 else 0))
    for divisor in (0, 1, 2, 65_536, 65_537, 1 << 31):
        assert is_valid(divisor=divisor) == (1 <= divisor <= 65_536)


def test_runs_whose_sum_wraps_around_32_bits_are_refused():
    for run in (0xFFFF, 0xFFFF << 16):
        runs = [run] * 65_537 + [run // 0xFFFF]  # 2**32 rows
        assert not check(reference.join(b"", [len(runs), *runs]), 16 * ROW)

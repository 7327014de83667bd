"""The loops that are chosen for a processor give the same bits as the general ones."""

import itertools
from pathlib import Path

import numpy as np
import pytest

from gradsum.proto import kernels
from tests.kernels import reference
from tests.kernels.gradients import KINDS, ROW, draw_payload
from tests.kernels.payloads import condense, needs_kernels, payload

pytestmark = needs_kernels

F32 = kernels.FLOAT32


def test_avx512_is_used_where_the_processor_has_it():
    flags = set(Path("/proc/cpuinfo").read_text().split())
    has_it = flags >= {"avx512f", "avx512bw", "avx512dq", "avx512vl", "bmi2"}
    assert [kernels.native.tune(False), kernels.native.tune(True)] == [False, has_it]
    assert (kernels.native.INSTRUCTIONS == "AVX-512") == has_it


@pytest.mark.usefixtures("each_tuning")
@pytest.mark.parametrize("width", [2, 4])
def test_a_long_payload_whose_blocks_differ_from_their_neighbors(width):
    rng = np.random.default_rng(width)
    kinds = itertools.product(range(15), ("none", "none", "some"), KINDS)
    pieces = [
        draw_payload(rng, ROW * int(rng.integers(1, 12)), width, kind, zeros, 3)
        for _, zeros, kind in kinds
    ]
    bits = np.concatenate(pieces)
    body = condense(bits, width, 3)
    assert body == reference.encode(bits, width, 3)
    assert bytes(kernels.native.Condensed(body, bits.nbytes)) == bits.tobytes()


@pytest.mark.usefixtures("each_tuning")
def test_every_depth_of_the_tails():
    for whole, used in itertools.combinations_with_replacement(range(17), 2):
        bits = np.full(256, 0x3F800000, "u4")
        bits[:27] |= 0xFFFF0000 >> used & 0xFFFF
        bits[27] |= 0xFFFF0000 >> whole & 0xFFFF  # a plane with 28 bytes is whole
        body = condense(bits, 4)
        assert body == reference.encode(bits, 4, 1)
        exact = payload(np.frombuffer(body, "u1"))
        assert bytes(kernels.native.Condensed(exact, bits.nbytes)) == bits.tobytes()


@pytest.mark.usefixtures("each_tuning")
@pytest.mark.parametrize("start", [0, 16], ids=["at a page", "within a page"])
def test_long_copies_and_quotients_write_only_their_bytes(start):
    values = np.random.default_rng(0).standard_normal(20_000, "f4")
    memory = np.empty(1 << 20, "u1")
    out = memory[(start - memory.ctypes.data) % 4096 :]
    for offset, count in itertools.product((0, 1, 4, 63), (15, 16, 33, 16_384, 19_999)):
        source, wanted = payload(values[:count], 3), np.full_like(out, 0xA5)
        out[:] = wanted
        kernels.native.copy(out, offset, source)
        wanted[offset : offset + 4 * count] = values[:count].view("u1")
        assert np.array_equal(out, wanted)
        kernels.native.divide(out, offset, source, F32, 3)
        wanted[offset : offset + 4 * count] = (values[:count] / 3).view("u1")
        assert np.array_equal(out, wanted)

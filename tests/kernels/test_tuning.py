"""The loops that are chosen for a processor give the same bits as the general ones."""

import itertools

import numpy as np
import pytest

from gradsum.proto import kernels
from tests.kernels.payloads import needs_kernels, payload

pytestmark = needs_kernels

F32 = kernels.FLOAT32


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

"""The kernels give the same bits in each rounding mode of their thread, and leave it as it is."""

import ctypes
import platform

import numpy as np
import pytest
import torch

from gradsum.proto import kernels
from tests.kernels.payloads import condense, needs_kernels

pytestmark = needs_kernels

SHIFT = 10 if platform.machine() == "x86_64" else 22  # of the modes in fenv.h


def run_kernels(values, other, body):
    native, out, wide = kernels.native, np.empty_like(values), kernels.FLOAT32
    results = [condense(values, 4, 3), bytes(native.Condensed(body, values.nbytes))]
    for source in values, native.Condensed(body, values.nbytes):
        native.copy(out, 0, source)
        results.append(out.tobytes())
        native.divide(out, 0, source, wide, 7)
        results.append(out.tobytes())
        assert native.add(out, wide, other, wide, source, wide, 1)
        results.append(out.tobytes())
        assert native.add_pieces(((out, (source, other, other)),), wide, 3) == (out.nbytes,)
        results.append(out.tobytes())
    return [*results, *native.encode_differences(((values, other.copy(), None),), 4)]


@pytest.mark.parametrize("mode", [1, 2, 3])
def test_the_mode_of_the_thread_changes_nothing(mode):
    first, other = torch.randn(2, 4099, generator=torch.Generator().manual_seed(0))
    values = (first.bfloat16().float() * (1 / 3)).numpy()
    given = values, other.numpy(), condense(values, 4, 3)
    expected, nearest, libm = run_kernels(*given), values / 7, ctypes.CDLL("libm.so.6")
    assert libm.fesetround(mode << SHIFT) == 0
    try:
        found, afterward = run_kernels(*given), values / 7
    finally:
        libm.fesetround(0)
    assert found == expected and found[1] == values.tobytes()
    assert (afterward != nearest).any()

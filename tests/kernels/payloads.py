"""Seeded payloads with the numbers that are hard to add, and a counter of Python calls."""

import gc
import sys

import numpy as np
import pytest

from gradsum.proto import kernels

needs_kernels = pytest.mark.skipif(kernels.native is None, reason=kernels.unavailable)

# By type: its bits as an integer, the digits of its mantissa, and the exponent of infinity.
FORMATS = {"float32": ("u4", 23, 255), "bfloat16": ("u2", 7, 255), "float16": ("u2", 10, 31)}
KINDS = ("ordinary", "subnormal", "spread", "huge", "outlier", "any")


def random_bits(rng, wire, size, kind):
    """Ordinary numbers have similar exponents, so that many of their sums are ties."""
    dtype, digits, top = FORMATS[wire]
    ranges = {
        "subnormal": (0, 2),
        "spread": (0, top * 7 // 8),
        "huge": (top - 3, top),
        "any": (0, top + 1),
    }
    exponents = rng.integers(*ranges.get(kind, (top // 2 - 2, top // 2 + 2)), size)
    bits = exponents << digits | rng.integers(0, 1 << digits, size)
    bits[rng.random(size) < 0.05] = 0
    if kind == "outlier" and size:
        near_infinity = (top << digits) + rng.choice([-1, -1, 0, 1, (1 << digits) - 1])
        bits[rng.choice([0, size // 2, -1])] = near_infinity
    return (bits | rng.integers(0, 2, size) * (top + 1) << digits).astype(dtype)


def payload(bits, shift=0, readonly=False):
    """A copy that is misaligned by ``shift`` bytes and ends where its allocation does."""
    memory = np.empty(shift + bits.nbytes, "u1")[shift:]
    memory[:] = bits.view("u1")
    return memory.data.toreadonly() if readonly else memory.data


def python_calls(work):
    """The names of the Python functions that ``work`` calls."""
    names = []
    gc.disable()  # finalizers would count
    sys.setprofile(lambda frame, event, _: event == "call" and names.append(frame.f_code.co_name))
    try:
        work()
    finally:
        sys.setprofile(None)
        gc.enable()
    return names[1:]


def condense(data, width, divisor=1):
    """The kernels' condensed form of a payload, even if it is longer."""
    data = memoryview(data).cast("B")
    if data and len(body := kernels.native.Condenser(data, width, divisor, len(data) - 1)) < len(
        data
    ):
        return bytes(body)
    rows = len(data) // 256  # more rows of zeros at the end raise the limit, and change nothing
    padded = bytes(data[: 256 * rows]) + bytes(256 * (rows // 16 + 1)) + data[256 * rows :]
    return bytes(kernels.native.Condenser(padded, width, divisor, len(padded) - 1))

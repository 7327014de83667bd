"""Prints a digest of each kernel's results for seeded inputs. ``_native`` must be importable."""

import hashlib
import json
from collections import defaultdict

import _native
import numpy as np

FORMATS = [("u4", 23, 255), ("u2", 7, 255), ("u2", 10, 31)]  # by type code
rng, digests = np.random.default_rng(0), defaultdict(hashlib.sha256)


def draw(code, size):
    """Return finite numbers, unaligned: subnormal, similar (for ties), or of any magnitude."""
    dtype, digits, top = FORMATS[code]
    low, high = [(0, 2), (top // 2 - 2, top // 2 + 2), (0, top * 7 // 8)][rng.integers(3)]
    exponents = rng.integers(low, high, size) + (top + 1) * rng.integers(2, size=size)
    bits = exponents << digits | rng.integers(1 << digits, size=size)
    return memoryview(b"\0" + bits.astype(dtype).tobytes())[1:]


added = 0
for case in range(20_000):
    size, code = int(rng.integers(600)) if case > 2 else 5 << 20, case % 3
    first, result = (code * int(each) for each in rng.integers(2, size=2))
    a, b, divisor = draw(first, size), draw(code, size), int(rng.integers(2, 9))
    out = bytearray(size * (2 if result else 4))
    if _native.add(out, result, a, first, b, code, divisor if result else 1):
        digests[f"add {result} {first} {code}"].update(out)
        added += 1
    _native.divide(out := bytearray(4 * size), 0, b, code, divisor)
    digests[f"divide {code}"].update(out)
    _native.copy(sparse := bytearray(len(b) + 20_000), int(rng.integers(20_000)), b)
    packed = _native.pack_blocks(sparse, 1e9)
    assert _native.unpack_blocks(out := bytearray(len(sparse)), packed) and out == sparse
    digests["pack"].update(packed)
print(json.dumps([_native.INSTRUCTIONS, added, {k: v.hexdigest() for k, v in digests.items()}]))

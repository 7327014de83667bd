"""Prints a digest of each kernel's results for seeded inputs. ``_native`` must be importable."""

import hashlib
import json
import sys
from collections import defaultdict
from pathlib import Path

import _native
import numpy as np

sys.path.append(str(Path(__file__).parents[1] / "kernels"))  # the package tests needs pytest
from gradients import draw_case, draw_payload
from versions import draw_versions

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
    _native.copy(out := bytearray(len(b) + 100), int(rng.integers(100)), b)
    digests["copy"].update(out)

for case in range(900):
    code, width = [(0, 4), (0, 4), (0, 4), (1, 2), (2, 2), (0, 0)][case % 6]
    size = 2 if code else 4
    bits, divisor = draw_case(rng, width, 40 if case > 5 else 4_000, size)
    bits = np.append(np.zeros(1024, "u1"), bits)  # so that it shrinks
    body = bytes(_native.Condenser(bits, width, divisor, bits.nbytes - 1))
    digests[f"condense {width}"].update(body)
    if len(body) == bits.nbytes:
        continue
    condensed = _native.Condensed(body, bits.nbytes)
    _native.copy(out := bytearray(bits.nbytes), 0, condensed)
    assert out == bits.tobytes()
    _native.divide(out := bytearray(4 * bits.nbytes // size), 0, condensed, code, case % 7 + 1)
    digests[f"divide condensed {code}"].update(out)
    a = draw_payload(rng, len(out), 4, "constant" if case % 5 == 0 else "autocast")
    if _native.add(out, 0, a, 0, condensed, code, 1):
        digests[f"add condensed {code}"].update(out)
        added += 1

differences = hashlib.sha256()
for width in (2, 4) * 500:
    base, new = draw_versions(rng, width)
    (body,) = _native.encode_differences(((new, own := base.copy(), None),), width)
    differences.update(body)
    _native.apply_differences(((body, base, None),), width)
    assert base.tobytes() == own.tobytes() == new.tobytes()

found = {name: digest.hexdigest() for name, digest in digests.items()}
print(json.dumps([_native.INSTRUCTIONS, added, found, differences.hexdigest()]))

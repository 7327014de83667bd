"""Seeded payloads for condensing, in NumPy alone so that emulated processors can draw them too."""

import numpy as np

ROW = 256
SPECIAL = np.array(  # zeros, denormals, infinities and NaNs, and the limits of scaling
    [0, 1, 0x7FFFFF, 0x800000, 0x7F7FFFFF, 0x7F800000, 0x7F800001, 0x7FC00000, 0x7FFFFFFF, 0x10000]
    + [(exponent << 23) + step for exponent in (2, 227) for step in (-1, 0, 1)],
    "u4",
)
KINDS = ("gaussian", "autocast", "sum", "scaled", "spread", "special", "constant", "few", "noise")
ZEROS = ("none", "all", "some", "most", "alternate", "start", "end")


def round_to_bfloat16(values):
    bits = values.astype("f4").view("u4")
    return ((bits + 0x7FFF + (bits >> 16 & 1)) >> 16 << 16).view("f4")


def draw_floats(rng, count, kind, divisor=1):
    """Return the bits of float32 numbers. Only ``scaled`` ones have been divided by ``divisor``."""
    normal = rng.standard_normal((4, count), "f4") * np.float32(2.0 ** rng.integers(-20, 5))
    match kind:
        case "gaussian":
            return normal[0].view("u4")
        case "autocast":
            return round_to_bfloat16(normal[0]).view("u4")
        case "sum":
            return round_to_bfloat16(normal).sum(axis=0).view("u4")
        case "scaled":  # by stretches in both ways, and at times near the limits of scaling
            values = round_to_bfloat16(normal[0] * np.float32(2.0 ** rng.choice([0, 0, -100, 96])))
            values[rng.random(count) < rng.choice([0, 0.1])] = rng.choice([0.0, -0.0])
            divides = (np.arange(count) // rng.choice([256, 700, 1 << 30]) + rng.integers(2)) % 2
            divisor = np.float32(divisor)
            return np.where(divides, values / divisor, values * (1 / divisor)).view("u4")
        case "spread":
            low = rng.integers(256)
            exponents = rng.integers(low, rng.integers(low, 256) + 1, count, "u4")
            bits = rng.integers(1 << 32, size=count, dtype="u4") & 0x807FFFFF | exponents << 23
            return bits & np.uint32(0xFFFFFFFF << int(rng.integers(24)) & 0xFFFFFFFF)
        case "special":
            bits = draw_floats(rng, count, rng.choice(KINDS[:4]), divisor)
            special = rng.choice(SPECIAL, count) | rng.integers(2, size=count, dtype="u4") << 31
            return np.where(rng.random(count) < rng.choice([0.002, 0.05, 1]), special, bits)
        case "constant":
            return np.full(count, rng.choice([*SPECIAL, 1 << 31, 0x3F800000, 0x3EAAAAAB]), "u4")
        case "few":  # planes with any number of nonzero bytes, and empty ones between them
            flips = rng.random((count, 32)) < rng.choice([0, 0, 0, 0.004, 0.1, 0.23, 0.3], 32)
            return np.packbits(flips, axis=1).view("u4").ravel() ^ np.uint32(0x3F800000)
    return rng.integers(1 << 32, size=count, dtype="u4")


def draw_payload(rng, nbytes, width, kind, zeros="none", divisor=1):
    """Return bytes with numbers of a width and a kind, and with rows of zeros in a pattern."""
    bits = draw_floats(rng, nbytes // (width or 4) + 1, kind, divisor)
    found = ((bits >> 16).astype("u2") if width == 2 else bits).view("u1")[:nbytes].copy()
    index, chance = np.arange(nbytes // ROW), rng.random(nbytes // ROW)
    edge = rng.integers(index.size + 1)
    patterns = {
        "none": index < 0,
        "all": index >= 0,
        "some": chance < 0.2,
        "most": chance < 0.9,
        "alternate": index % 2 == edge % 2,
        "start": index < edge,
        "end": index >= edge,
    }
    found[: index.size * ROW].reshape(-1, ROW)[patterns[zeros]] = 0
    return found


def draw_case(rng, width, most_rows=40, unit=1):
    """Return any payload whose length is a multiple of ``unit``, and its divisor."""
    rest = rng.choice([0, rng.integers(ROW)]) // unit * unit
    nbytes = int(ROW * rng.integers(most_rows + 1) + rest)
    divisor = int(rng.choice([1, 3, 3, 5, 7, 25, 65_535]))
    zeros = rng.choice(ZEROS) if rng.random() < 0.6 else "none"
    return draw_payload(rng, nbytes, width, rng.choice(KINDS), zeros, divisor), divisor

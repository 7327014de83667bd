"""Seeded pairs of an old and a new version of a buffer. Needs only numpy."""

import numpy as np


def draw_versions(rng, width):
    """Return bytes of any length, before and after changes of any density and size."""
    block, bits = 8192 * width, 8 * width
    lengths = [*rng.integers([70, 3000, 3 * block]), block, block + rng.integers(-40, 40)]
    base = rng.integers(256, size=rng.choice(lengths), dtype="u1")
    new = base.copy()
    numbers = new[: new.size // width * width].view(f"i{width}")
    for part in np.split(numbers, np.sort(rng.integers(numbers.size + 1, size=rng.integers(3)))):
        steps = rng.integers(-1 << bits - 1, 1 << bits - 1, part.size)
        steps >>= rng.choice([0, rng.integers(bits), rng.integers(bits), bits - 2])
        steps[rng.random(part.size) < rng.choice([0, 0.01, 0.45])] = -1 << bits - 1  # longest code
        steps *= rng.random(part.size) < rng.choice([0, 0.002, 0.08, 0.5, 1, 1])
        part += steps.astype(part.dtype)
    if rng.random() < 0.2:
        new[-1:] ^= 1
    return base, new

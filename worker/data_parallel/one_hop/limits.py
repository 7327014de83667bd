"""Decides which sums take one hop, from facts that are equal on all ranks. No I/O."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Sequence
from typing import Final

MAX_MACHINES: Final = 8
MAX_RANKS: Final = 16
"""With more, a message to every other rank takes longer than the way through a relay."""

SPARE_BYTES: Final = 128 << 10
"""What a sum may add to a link. At 1 Gbit/s, that takes the millisecond that one hop saves."""


def find_byte_limit(places: Sequence[Hashable]) -> float:
    """Return the size up to which a sum takes one hop, given the machine of each of its ranks."""
    sizes = Counter(places).values()
    machines = len(sizes)
    if not 1 < machines <= MAX_MACHINES or len(places) > MAX_RANKS:
        return 0
    copies = max(size * (len(places) - size) for size in sizes)
    copies_with_servers = 2 * (machines - 1) / machines
    if copies <= copies_with_servers:
        return math.inf
    return SPARE_BYTES / (copies - copies_with_servers)

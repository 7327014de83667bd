"""How many steps of the other ranks are missing in the parameters that this rank works on."""

from __future__ import annotations

from typing import Final

_KINDS: Final = 16


class Staleness:
    """A histogram over the steps of this rank. ``counts`` are those without a missing step, with 1,
    up to 2, up to 4, up to 8 and so on."""

    def __init__(self) -> None:
        self.counts = [0] * _KINDS  # sent by another thread, so it keeps its length
        self.most = 0

    def add(self, missing: int) -> None:
        """A step begins without the last ``missing`` steps of each other rank."""
        self.most = max(self.most, missing)
        kind = (missing - 1).bit_length() + 1 if missing else 0
        self.counts[min(kind, _KINDS - 1)] += 1

"""Condenses the payloads of outgoing frames, and estimates how far they shrink. No I/O."""

from __future__ import annotations

from typing import Any, Final

from gradsum.proto.condensing import condense
from gradsum.proto.data import Frame

SPARSE: Final = 0.25
"""A payload that shrinks below this fraction has rows of zeros, and says nothing about the next."""
MEMORY: Final = 8  # slices over which the ratio is averaged
KEPT_SUMS: Final = 16  # condensed sums that wait for readers without credit


def read_ratio(info: dict[str, Any]) -> float:
    """Return the ``ratio`` in the counters of a heartbeat, or 1 if it is missing or invalid."""
    ratio = info.get("ratio")
    return ratio if isinstance(ratio, float) and SPARSE <= ratio <= 1 else 1.0


class Savings:
    """Prepares the payloads that one process sends over TCP.

    A server condenses a sum at once, for all of its readers. A push is condensed when it is sent.

    Attributes:
        ratio: The recent bytes on the link, divided by those of their payloads.
        slice_bytes: The slice size of the plan.
    """

    def __init__(self, *, is_server: bool) -> None:
        self.ratio = 1.0
        self.slice_bytes = 0
        self._is_server = is_server
        self._sums: dict[tuple[int, int], tuple[Any, Any]] = {}  # by id and level: payload, body

    def condense_frame(self, frame: Frame, level: int) -> None:
        """Set ``frame.condensed`` for a connection of this level, unless it cannot shrink."""
        payload, encoding = frame.payload, frame.header.encoding
        if not self._is_server:
            frame.condensed = condense(payload, encoding, frame.ranks, level)
            return
        sums, key = self._sums, (id(payload), level)
        if key not in sums:
            if len(sums) == KEPT_SUMS:
                del sums[next(iter(sums))]
            body: Any = condense(payload, encoding, 1, level)
            sums[key] = payload, body if body and len(body) < frame.header.length else None
        frame.condensed = sums[key][1]

    def forget_sums(self) -> None:
        """Free the condensed sums, since no reader waits for them."""
        self._sums.clear()

    def record_size(self, length: int, size: int) -> None:
        """Record that a payload of ``length`` bytes took ``size`` on the link."""
        if size >= SPARSE * length > 0:
            self.ratio += (size - self.ratio * length) / (length + MEMORY * self.slice_bytes)

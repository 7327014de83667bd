"""Selects the open rounds that a periodic check for stalls looks at. No I/O.

A step of many tensors lasts for many checks. If each looked at all rounds, their cost would grow
with the square of the tensors. Each therefore takes the oldest rounds, and the others in turn.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from gradsum.worker.protocol.operations import MAX_SCANNED, Operations
from gradsum.worker.protocol.transfers import Stream

_OLDEST: Final = 64  # which warnings and flight records describe
_IN_TURN: Final = 256
_LISTED: Final = 8192  # streams that are searched for open rounds per check, on average


class StallScan:
    """Spreads the inspection of many rounds over successive checks."""

    def __init__(self, operations: Operations) -> None:
        self._operations = operations
        self._keys: list[int] = []  # whose turn is still to come
        self._checks = 0  # since they were listed

    def select_streams(self) -> Iterable[Stream]:
        """Return the streams for one check."""
        operations, streams = self._operations, self._operations.streams
        if len(streams) <= MAX_SCANNED:
            return streams.values()
        self._checks += 1
        if not self._keys and self._checks * _LISTED >= len(streams):
            self._keys = [key for key, stream in streams.items() if stream.round is not None]
            self._checks = 0
        selected = [operations.stream(op.key) for op in operations.list_oldest()[:_OLDEST]]
        selected += map(streams.get, self._keys[-_IN_TURN:])
        del self._keys[-_IN_TURN:]
        return filter(None, selected)

"""Sums without their zeros, for workers that get them by TCP and can read that."""

from __future__ import annotations

from typing import Any

from gradsum.proto.codings.blocks import pack
from gradsum.server.protocol.running_value import RunningValue
from gradsum.server.protocol.slice_rounds import Done
from gradsum.server.protocol.slot import Slot


class PackedSums:
    """Packs a sum once for all of its readers, which are served one after the other."""

    __slots__ = ("_last", "readers")

    def __init__(self) -> None:
        self._last: tuple[Any, bytes | None] = (None, None)
        self.readers: set[int] = set()
        """Ranks that read sums without their zeros."""

    def of(self, rank: int, item: tuple[Slot, Done]) -> bytes | None:
        """What to send instead of a payload; None for the payload itself."""
        slot, done = item
        if rank not in self.readers:
            return None
        payload = slot.newest(done) if isinstance(slot, RunningValue) else done.payload
        if payload is None:
            return None
        if self._last[0] is not payload:
            self._last = payload, pack(payload)
        return self._last[1]

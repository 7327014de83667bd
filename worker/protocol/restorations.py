"""The record of how a slice of a running value was restored after the loss of servers (R5).

It travels in the slice's ``mask``, behind the ranks' parities. The rank that hands its copy to a
new owner writes it. Servers change only the parity bits, so every later reply carries it.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from gradsum.scheduler.plan.running_values import MAX_ADDERS

_ENTRY: Final = struct.Struct("<IIIQ")
_MARK: Final = b"restored"  # ends a mask that has entries, after their number
_ROOM: Final = MAX_ADDERS // 8 - len(_MARK) - 1  # for parities and entries
_MAX_ENTRIES: Final = 12

MAX_RECORDED_RANKS: Final = 8 * (_ROOM - _ENTRY.size)
"""The most ranks whose parities leave room for an entry."""


class Restoration(NamedTuple):
    """One new owner's start from a rank's copy, or from nothing.

    Attributes:
        moved: Replies of this epoch and later ones are from that owner or its successors.
        opened: All ranks of this epoch's plan that had not left have offered their copies.
        copied: The copy had all pushes that the slice had got before this epoch.
        pushes: The number of pushes in the copy.
    """

    moved: int
    opened: int
    copied: int
    pushes: int


def split_mask(mask: bytes) -> tuple[bytes, tuple[Restoration, ...]]:
    """Return the parities in a running value's mask, and its restorations, the oldest first."""
    end = len(mask) - len(_MARK) - 1
    if end < 0 or not mask.endswith(_MARK):
        return mask, ()
    start = end - mask[end] * _ENTRY.size
    if start < 0:
        return mask, ()
    return mask[:start], tuple(map(Restoration._make, _ENTRY.iter_unpack(mask[start:end])))


def join_mask(parities: bytes, ranks: int, restorations: Sequence[Restoration]) -> bytes:
    """Return a mask with the newest restorations that fit, in which ``ranks`` ranks can count."""
    padded = parities.ljust((ranks + 7) // 8, b"\0")
    most = min((_ROOM - len(padded)) // _ENTRY.size, _MAX_ENTRIES)
    if most <= 0:
        return parities
    entries = [_ENTRY.pack(*each) for each in restorations[-most:]]
    return b"".join((padded, *entries, bytes([len(entries)]), _MARK))

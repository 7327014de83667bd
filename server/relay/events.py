"""What the two halves of a relay tell each other. "Above" are the servers, whose sums count.

A slice is named by the key of its unit and its number, as in messages.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from gradsum.proto.data import Header
from gradsum.server.protocol.events import FromUpstream, ToUpstream


@dataclass(slots=True)
class PushPartialSum(ToUpstream):
    """All ranks of this machine have contributed: push their sum. The other fields are those of the
    push's header."""

    key: int
    slice: int
    version: int
    priority: int
    payload: memoryview | None
    encoding: int
    members: int
    present: int
    mask: bytes


@dataclass(slots=True)
class SumConsumed(ToUpstream):
    """All ranks of this machine have used a sum."""

    key: int
    slice: int
    version: int


@dataclass(slots=True)
class QueryRound(ToUpstream):
    """A rank waits for a round that this machine has done its part of."""

    key: int
    slice: int
    version: int


@dataclass(slots=True)
class RanksExhausted(ToUpstream):
    """These ranks of this machine have joined (E7)."""

    ranks: tuple[int, ...]


@dataclass(slots=True)
class Reopened(ToUpstream):
    """This relay has taken over a slice from a lost one, and knows how far its ranks are. header,
    payload: the last sum that one of them has used, None if all others are sure to have it; used:
    whether all ranks have used it."""

    key: int
    slice: int
    version: int
    header: Header | None
    payload: Any
    used: bool


@dataclass(slots=True)
class PlanSynced(ToUpstream):
    """The engine has the plan and the table that the core has."""


@dataclass(slots=True)
class UpstreamSum(FromUpstream):
    """The sum of all machines."""

    key: int
    slice: int
    header: Header
    payload: memoryview | None


@dataclass(slots=True)
class UpstreamStable(FromUpstream):
    """All machines have used a sum."""

    key: int
    slice: int
    version: int


@dataclass(slots=True)
class UpstreamMissing(FromUpstream):
    """The servers still wait for these ranks."""

    key: int
    slice: int
    version: int
    ranks: tuple[int, ...]


@dataclass(slots=True)
class UpstreamRootLost(FromUpstream):
    """The root of a broadcast is lost, and its value with it."""

    key: int
    slice: int
    version: int

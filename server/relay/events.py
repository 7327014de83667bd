"""Events exchanged between a relay's local half (Engine) and its upstream half (RelayCore).

As on the wire, a slice is identified by its unit's key and its index.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from gradsum.proto.data import Header
from gradsum.server.protocol.events import FromUpstream, ToUpstream


@dataclass(slots=True)
class PushPartialSum(ToUpstream):
    """Request to push the sum of this machine's ranks to a server, with these header fields."""

    key: int
    slice: int
    version: int
    priority: int
    payload: memoryview | None
    encoding: int
    members: int
    present: int
    mask: bytes
    is_strict: bool = False


@dataclass(slots=True)
class SumConsumed(ToUpstream):
    """Notification that all ranks of this machine have consumed a sum."""

    key: int
    slice: int
    version: int


@dataclass(slots=True)
class QueryRound(ToUpstream):
    """Request to ask the server why a sum that a local rank is waiting for is incomplete."""

    key: int
    slice: int
    version: int


@dataclass(slots=True)
class RanksExhausted(ToUpstream):
    """Notification that these local ranks have run out of data and called ``join()`` (E7)."""

    ranks: tuple[int, ...]


@dataclass(slots=True)
class Reopened(ToUpstream):
    """Notification that this relay has recovered a slice of a lost relay at ``version``.

    Attributes:
        header: Header of the last sum that a local rank consumed, or None if no peer needs it.
        payload: The data of that sum.
        used: Whether all local ranks have consumed it.
    """

    key: int
    slice: int
    version: int
    header: Header | None
    payload: Any
    used: bool


@dataclass(slots=True)
class PlanSynced(ToUpstream):
    """Notification that a relay's worker and server sides have the same plan and tensor table."""


@dataclass(slots=True)
class UpstreamSum(FromUpstream):
    """A slice's sum over all machines, received from a server."""

    key: int
    slice: int
    header: Header
    payload: memoryview | None


@dataclass(slots=True)
class UpstreamStable(FromUpstream):
    """Notification from a server that all machines have consumed a sum."""

    key: int
    slice: int
    version: int


@dataclass(slots=True)
class UpstreamMissing(FromUpstream):
    """Notification from a server that a sum is still waiting for these ranks."""

    key: int
    slice: int
    version: int
    ranks: tuple[int, ...]


@dataclass(slots=True)
class UpstreamRootLost(FromUpstream):
    """Notification from a server that a broadcast's root was lost before it sent its data."""

    key: int
    slice: int
    version: int

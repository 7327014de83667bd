"""Events and actions of an Engine."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from gradsum.errors import ProtocolError
from gradsum.proto.condensing import NOTHING
from gradsum.proto.data import Frame
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.table import TensorSpec


@dataclass(slots=True)
class Records:
    """Event: control records received from a worker, sent under plan version ``epoch``."""

    rank: int
    epoch: int
    records: tuple[Any, ...]


@dataclass(frozen=True, slots=True)
class Attached:
    """Event: a worker has connected or reconnected.

    ``local`` is True if it uses shared memory. ``latency`` is the handshake's last round trip.
    ``condensing`` is the level of the connection.
    """

    rank: int
    local: bool = False
    latency: float = field(default=0.0, compare=False)
    condensing: int = NOTHING


@dataclass(frozen=True, slots=True)
class Detached:
    """Event: a worker's connections have been closed."""

    rank: int


@dataclass(frozen=True, slots=True)
class Adopt:
    """Event: switch to a new plan.

    Attributes:
        index: This server's index in ``plan.servers``.
        above: On a relay, the same plan as the upstream servers see it.
    """

    plan: Plan
    index: int
    above: Plan | None = None


@dataclass(frozen=True, slots=True)
class Extend:
    """Event: append entries to the tensor table, starting at index ``start``."""

    start: int
    specs: tuple[TensorSpec, ...]


@dataclass(frozen=True, slots=True)
class Parted:
    """Event: these ranks have left a job with fixed membership, but remain in its plan."""

    ranks: frozenset[int]


@dataclass(frozen=True, slots=True)
class Reset:
    """Event: the job has finished, so its state must be discarded."""


class FromUpstream:
    """Base class of the events that a relay receives from the servers (relay/events.py)."""

    __slots__ = ()


class ToUpstream:
    """Base class of the actions that a relay directs at the servers (relay/events.py)."""

    __slots__ = ()


Event = Frame | Records | Attached | Adopt | Extend | Parted | Reset | Detached | FromUpstream


@dataclass(frozen=True, slots=True)
class Disconnect:
    """Action: send ``records`` to a worker, then reset its connections (F6).

    ``error`` is the worker's protocol violation, or None if it was removed from the plan.
    """

    rank: int
    error: ProtocolError | None = None
    records: tuple[Any, ...] = ()


@dataclass(frozen=True, slots=True)
class FetchPlan:
    """Action: request the plan, and the tensor table from index ``start``, from the coordinator."""

    start: int


Action = Disconnect | FetchPlan | ToUpstream

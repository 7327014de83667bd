"""Events and actions of an Engine."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from gradsum.errors import ProtocolError
from gradsum.proto.data import Frame
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.table import TensorSpec


@dataclass(slots=True)
class Records:
    """Event: control records of an attached worker, of the envelope's epoch."""

    rank: int
    epoch: int
    records: tuple[Any, ...]


@dataclass(frozen=True, slots=True)
class Attached:
    """Event: a new generation of a worker's connections is open. local: it shares memory."""

    rank: int
    local: bool = False


@dataclass(frozen=True, slots=True)
class Detached:
    """Event: the current generation of a worker's connections has ended."""

    rank: int


@dataclass(frozen=True, slots=True)
class Adopt:
    """Event: a plan is in force, with this server at place ``index``. above: for a relay, the same
    plan as the other servers see it."""

    plan: Plan
    index: int
    above: Plan | None = None


@dataclass(frozen=True, slots=True)
class Extend:
    """Event: new table entries, from ``start`` on."""

    start: int
    specs: tuple[TensorSpec, ...]


@dataclass(frozen=True, slots=True)
class Parted:
    """Event: these members of the plan have left the job, which has fixed members."""

    ranks: frozenset[int]


@dataclass(frozen=True, slots=True)
class Reset:
    """Event: the job is over."""


class FromUpstream:
    """Event of a relay: news of the servers, see ``relay/events.py``."""

    __slots__ = ()


class ToUpstream:
    """Action of a relay: something for the servers, see ``relay/events.py``."""

    __slots__ = ()


Event = Frame | Records | Attached | Adopt | Extend | Parted | Reset | Detached | FromUpstream


@dataclass(frozen=True, slots=True)
class Disconnect:
    """Action: send ``records`` to a worker, then end its generation (F6). error: its fault; None if
    it has left the plan."""

    rank: int
    error: ProtocolError | None = None
    records: tuple[Any, ...] = ()


@dataclass(frozen=True, slots=True)
class FetchPlan:
    """Action: ask the coordinator for its plan, and for the table from ``start`` on."""

    start: int


Action = Disconnect | FetchPlan | ToUpstream

"""Events and actions of an Engine."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from gradsum.proto.data import Header
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.table import TensorSpec


@dataclass(frozen=True, slots=True)
class Frame:
    """Event: a data frame of an attached worker. zeros: bytes of its payload that did not
    travel."""

    rank: int
    header: Header
    payload: Any
    zeros: int = 0


@dataclass(frozen=True, slots=True)
class Records:
    """Event: control records of an attached worker, of the envelope's epoch."""

    rank: int
    epoch: int
    records: tuple[Any, ...]


@dataclass(frozen=True, slots=True)
class Attached:
    """Event: both connections of a worker are bound at this generation."""

    rank: int
    generation: int
    local: bool
    """Whether its shared memory can be read here."""
    unpacks: bool = False
    """Whether it gets sums by TCP, and reads those without their zeros."""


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


@dataclass(frozen=True, slots=True)
class Tick:
    """Event: a deadline may have passed."""


class FromAbove:
    """Event of a relay: news of the servers, see ``relay/events.py``."""

    __slots__ = ()


class ToAbove:
    """Action of a relay: something for the servers, see ``relay/events.py``."""

    __slots__ = ()


Event = Frame | Records | Attached | Adopt | Extend | Parted | Reset | Tick | FromAbove


@dataclass(frozen=True, slots=True)
class SendSum:
    """Action: send a sum on a worker's data connection; payload None means header only. packed: the
    payload without its zeros, if that is to be sent."""

    rank: int
    header: Header
    payload: Any
    packed: bytes | None = None


@dataclass(frozen=True, slots=True)
class FetchPlan:
    """Action: ask the coordinator for its plan, and for the table from ``start`` on."""

    start: int


Action = SendSum | FetchPlan | ToAbove

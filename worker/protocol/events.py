"""What goes into a Core and what comes out of it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from gradsum.errors import GradsumError, ProtocolError
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.protocol.rounds import Op, Sink


@dataclass(slots=True)
class Submit:
    """Event: the training thread hands over a tensor."""

    op: Op


@dataclass(slots=True)
class Staged:
    """Event: what an operation pushes is in host memory now."""

    op: Op


@dataclass(slots=True)
class Records:
    """Event: control records from a server."""

    server: int
    epoch: int
    records: tuple[Any, ...]


@dataclass(slots=True)
class Connected:
    """Event: a new generation of the connections to a server is open. local: it shares memory."""

    server: int
    local: bool = False


@dataclass(slots=True)
class Disconnected:
    """Event: the current generation of the connections to a server has ended."""

    server: int


@dataclass(slots=True)
class Adopt:
    """Event: a plan is in force here."""

    plan: Plan


@dataclass(slots=True)
class Extend:
    """Event: table entries from ``start`` on."""

    start: int
    specs: tuple[TensorSpec, ...]


@dataclass(slots=True)
class Departed:
    """Event: ranks that have left the job; rounds that miss them will never complete. least: the
    members that a job needs which may go on without some; it has fewer."""

    ranks: frozenset[int]
    least: int = 0


@dataclass(slots=True)
class FailTensor:
    """Event: operations on this tensor fail (its registration was refused)."""

    name: str
    error: GradsumError


@dataclass(slots=True)
class Pause:
    """Event: at a fence; what is submitted from now on waits for the next plan, or for Resume."""


@dataclass(slots=True)
class Resume:
    """Event: the fence was aborted."""


@dataclass(slots=True)
class Join:
    """Event: ABSENT from here on (E7); legal when nothing is in flight."""


@dataclass(slots=True)
class Deliver:
    """Action: write a piece of a sum; before the Complete of its op."""

    sink: Sink
    offset: int
    payload: memoryview
    members: int
    exponent: int


@dataclass(slots=True)
class Complete:
    """Action: the op is done; its outcome is in the op."""

    op: Op


@dataclass(slots=True)
class Fail:
    """Action: the op will not be done."""

    op: Op
    error: GradsumError


@dataclass(slots=True)
class Reconnect:
    """Action: end the generation of a server's connections, and open the next one (F6)."""

    server: int
    error: ProtocolError


@dataclass(slots=True)
class FetchPlan:
    """Action: ask the coordinator for its plan and the table from ``start`` on."""

    start: int


Action = Deliver | Complete | Fail | Reconnect | FetchPlan

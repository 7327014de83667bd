"""The input events and output actions of the worker's protocol core."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from gradsum.errors import GradsumError, ProtocolError
from gradsum.proto.condensing import NOTHING
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.table import TensorSpec
from gradsum.worker.protocol.transfers import Op, Sink


@dataclass(slots=True)
class Submit:
    """Event: a training thread has requested a sum or broadcast."""

    op: Op


@dataclass(slots=True)
class Staged:
    """Event: an operation's input has been copied from the device to host memory.

    If ``nbytes`` is given, only so many of its first bytes have been, and further events follow.
    """

    op: Op
    nbytes: int | None = None


@dataclass(slots=True)
class Records:
    """Event: control records from a server."""

    server: int
    epoch: int
    records: tuple[Any, ...]


@dataclass(slots=True)
class Connected:
    """Event: the handshake with a server has completed.

    ``local`` means it uses shared memory. ``condensing`` is the level of the connection.
    """

    server: int
    local: bool = False
    condensing: int = NOTHING


@dataclass(slots=True)
class Disconnected:
    """Event: the connection to a server has closed."""

    server: int


@dataclass(slots=True)
class Adopt:
    """Event: switch to a new plan."""

    plan: Plan


@dataclass(slots=True)
class Extend:
    """Event: add entries to the tensor table, starting at index ``start``."""

    start: int
    specs: tuple[TensorSpec, ...]


@dataclass(slots=True)
class Departed:
    """Event: ranks have left the job, so sums that wait for them cannot complete.

    ``least`` is the minimum worker count that an elastic job has fallen below, or 0.
    """

    ranks: frozenset[int]
    least: int = 0


@dataclass(slots=True)
class Receipts:
    """Event: ranks that leave the job have listed their pushes to running values (R6)."""

    by_rank: dict[int, bytes]


@dataclass(slots=True)
class FailTensor:
    """Event: operations on this tensor fail (its registration was refused)."""

    name: str
    error: GradsumError


@dataclass(slots=True)
class Abandon:
    """Event: fail the sums whose names have one of these prefixes, and never send them again."""

    prefixes: tuple[str, ...]
    error: GradsumError


@dataclass(slots=True)
class Pause:
    """Event: defer new operations during a plan change, until the next plan or Resume."""


@dataclass(slots=True)
class Resume:
    """Event: start the operations that were deferred during a plan change."""


@dataclass(slots=True)
class Join:
    """Event: this rank's data is exhausted and it stops pushing (E7). Nothing may be in flight."""


@dataclass(slots=True)
class Deliver:
    """Action: write a slice of a sum to its output tensor, before the operation completes."""

    sink: Sink
    offset: int
    payload: memoryview
    members: int
    exponent: int


@dataclass(slots=True)
class Complete:
    """Action: complete an operation's handle. The result is in ``op.outcome``."""

    op: Op


@dataclass(slots=True)
class Fail:
    """Action: fail an operation's handle with ``error``."""

    op: Op
    error: GradsumError


@dataclass(slots=True)
class Reconnect:
    """Action: close and reopen the connections to a server after a protocol error (F6)."""

    server: int
    error: ProtocolError


@dataclass(slots=True)
class FetchPlan:
    """Action: ask the coordinator for the plan, and the registered tensors from ``start`` on."""

    start: int


@dataclass(slots=True)
class LostPushes:
    """Action: tell the user that a running value lacks, or may lack, pushes of these ranks (R6)."""

    ranks: tuple[int, ...]
    is_certain: bool
    text: str


Action = Deliver | Complete | Fail | Reconnect | FetchPlan | LostPushes

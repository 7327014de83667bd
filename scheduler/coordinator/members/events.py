"""Events and actions of the coordinator's state machine.

A peer is a routing id, never an identity (I2): Hello binds a member to it. Each event comes with
``now``, in seconds of any monotonic clock.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from gradsum.proto.control import Dump
from gradsum.scheduler.tuning.tune_record import TuneRecord


class Received(NamedTuple):
    """Event: the coordinator has received and decoded a control message."""

    peer: bytes
    message: Any


class Disconnected(NamedTuple):
    """Event: the connection with this routing ID was closed."""

    peer: bytes


class Tick(NamedTuple):
    """Event: the core's next deadline has passed."""


class Stop(NamedTuple):
    """Event: the coordinator must shut down. ``reason`` names the signal.

    With ``saves_first``, it ends only the jobs that have to save, and another Stop follows.
    """

    reason: str
    saves_first: bool = False


class Closing(NamedTuple):
    """Event: the coordinator has received SIGTERM, which its launcher still holds back."""


class Reclaim(NamedTuple):
    """Event: the job is silent, and must make way for another job of its service (E18)."""


class JournalStatus(NamedTuple):
    """Event: writing the journal failed with ``cause``, or works again if that is empty."""

    cause: str


class ConnectionsRefused(NamedTuple):
    """Event: the total number of connections refused for an invalid key has changed."""

    connections: int


class WriteRecord(NamedTuple):
    """Action: write a record to the journal before performing any later action."""

    record: Any


class Send(NamedTuple):
    """Action: send a control message from the coordinator to a connected process."""

    peer: bytes
    message: Any


class Log(NamedTuple):
    """A line for the log; ``level`` is a level name of the logging module. Lines with the same key
    are logged at a limited rate, since other processes can cause them."""

    level: str
    text: str
    key: str = ""
    job: str = ""  # the job that it concerns, "" for the service


class InvalidMessage(NamedTuple):
    """An invalid or unexpected message: counted, logged at a limited rate, not answered."""

    peer: bytes
    text: str


class JobOutcome(NamedTuple):
    """How a job ended. ``step`` is the highest that a worker reported in a heartbeat."""

    job: str
    state: str  # "done", "failed" or "stopped"
    failure: str
    workers: int
    step: int
    network: dict[str, float] | None = None  # as in the status
    shards: dict[str, float] | None = None


class JobOver(NamedTuple):
    """Action: report that the job has ended and the coordinator is free for the next one."""

    failed: bool
    outcome: JobOutcome
    owners: frozenset[str] = frozenset()  # the launchers of its workers (E15)


class SaveTuning(NamedTuple):
    """Action: save an autotuning result, which the next similar job tries first."""

    record: TuneRecord


Event = (
    Received
    | Disconnected
    | Tick
    | Stop
    | Closing
    | Reclaim
    | Dump
    | JournalStatus
    | ConnectionsRefused
)
"""A Dump asks all processes to write their flight records."""

Action = WriteRecord | Send | Log | InvalidMessage | JobOver | SaveTuning | Dump
"""A Dump asks this process to write its flight record."""

"""What ``gradsum top`` shows: the job, its members with their rates, and who waits for whom.

The names of the fields are the keys of ``gradsum top --json``: docs/configuration.md lists them,
and programs rely on them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple


class WaitView(NamedTuple):
    """A group of ranks that is blocked on other ranks.

    Attributes:
        what: the tensor or collective call.
        ranks: the blocked ranks.
        missing: the ranks that they wait for; empty if unknown.
        seconds: the duration so far; None when first observed.
    """

    what: str
    ranks: tuple[int, ...]
    missing: tuple[int, ...]
    seconds: float | None


@dataclass(frozen=True, slots=True)
class WorkerView:
    """A worker as shown by ``gradsum top``.

    Attributes:
        waiting: the fraction of time spent waiting for sums.
        called: seconds since its script last called gradsum.
        heard: seconds since its last message to the coordinator.
        unreachable: the servers that do not respond to it.
    """

    rank: int
    host: str
    pid: int
    state: str
    step: int
    step_seconds: float | None
    pushed_per_second: float | None
    pulled_per_second: float | None
    waiting: float | None
    called: float
    heard: float
    unreachable: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class ServerView:
    """A server or relay as shown by ``gradsum top``. ``load`` is its machine's CPU utilization."""

    index: int
    host: str
    pid: int
    state: str
    received_per_second: float | None
    sent_per_second: float | None
    load: float | None
    heard: float


@dataclass(frozen=True, slots=True)
class TableServerView:
    """A table server as shown by ``gradsum top``.

    Attributes:
        tables: the number of tables that it holds, of all jobs.
        memory: bytes that its tables may use.
        used: bytes that they have reserved.
    """

    address: str
    host: str
    pid: int
    tables: int
    memory: int
    used: int
    rows_fetched_per_second: float | None
    rows_updated_per_second: float | None
    received_per_second: float | None
    sent_per_second: float | None
    heard: float


@dataclass(frozen=True, slots=True)
class View:
    """A snapshot of a job for ``gradsum top``.

    Attributes:
        step: the last step that all ranks have finished.
        step_seconds: the step time of the slowest rank.
        stuck: seconds since ``step`` last changed.
    """

    job: str | None
    state: str
    failure: str
    missing: str
    workers_expected: int
    servers_expected: int
    tensors: int
    bytes: int
    step: int | None
    step_seconds: float | None
    stuck: float
    waits: tuple[WaitView, ...]
    workers: tuple[WorkerView, ...]
    servers: tuple[ServerView, ...]
    relays: tuple[ServerView, ...]
    table_servers: tuple[TableServerView, ...] = ()

"""What ``gradsum top`` shows: the job, its members with their rates, and who waits for whom.

The names of the fields are the keys of ``gradsum top --json``: docs/reference/configuration.md
lists them, and programs rely on them.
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
class ShardsView:
    """The all-gathers and reduce-scatters of a worker or a job. ``waiting`` is a fraction."""

    plain_per_second: float
    sent_per_second: float
    cache: float
    waiting: float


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
    site: str = ""
    shards: ShardsView | None = None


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
    site: str = ""
    stands_by: bool = False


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
class BottleneckView:
    """What limits a job, the member at fault or "", and the measurements as a sentence."""

    kind: str
    member: str
    text: str


@dataclass(frozen=True, slots=True)
class ShareView:
    """The fraction of all bytes that a machine sums, and the reason if that is not the usual one.

    Attributes:
        rate: its measured bytes per second; a lower bound unless it has a ``limit``.
        limit: "link" or "processor" if that makes it slower than others, else "".
    """

    host: str
    site: str
    share: float
    rate: float | None
    limit: str
    reason: str


@dataclass(frozen=True, slots=True)
class SlowLinkView:
    """The slowest link in use, where links are unequal.

    Attributes:
        rate: its bytes per second.
        groups: the hosts of each group that should be a site, as ``hint`` says.
    """

    text: str
    rate: float
    groups: tuple[tuple[str, ...], ...]
    hint: str


@dataclass(frozen=True, slots=True)
class NetworkView:
    """A job's bytes per second over TCP, before and after condensing."""

    gradients: float
    gradients_condensed: float
    sums: float
    sums_condensed: float


@dataclass(frozen=True, slots=True)
class PoolServerView:
    """A server of a multi-job service. ``jobs`` is the number of jobs that it serves."""

    address: str
    host: str
    state: str
    jobs: int
    heard: float


@dataclass(frozen=True, slots=True)
class JobView:
    """A running or finished job.

    Attributes:
        about: why it failed, or the members that it waits for.
        ended: the Unix time of its end; None while it runs.
        workers_present: ``workers``, without those that a running job has lost or released.
    """

    job: str
    state: str
    workers: int
    step: int
    about: str
    bottleneck: BottleneckView | None
    ended: float | None
    workers_present: int


@dataclass(frozen=True, slots=True)
class ServiceView:
    """The servers and jobs of a coordinator. ``pool_counts`` has the servers in each state."""

    multi_job: bool
    pool_counts: dict[str, int]
    pool: tuple[PoolServerView, ...]
    running: tuple[JobView, ...]
    finished: tuple[JobView, ...]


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
    bottleneck: BottleneckView | None = None
    service: ServiceView | None = None
    network: NetworkView | None = None
    shares: tuple[ShareView, ...] = ()
    slow_link: SlowLinkView | None = None
    shards: ShardsView | None = None

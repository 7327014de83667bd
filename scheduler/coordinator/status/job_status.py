"""The status that a coordinator computes, and that commands, metrics and the page only format.

The types describe the JSON of ``gradsum status``. A reply omits keys: those of a job that has not
started, those for which a large job has no room, and those that its coordinator's release lacks.
Every reader therefore begins with ``read_status``, after which all keys exist.
"""

from __future__ import annotations

import typing
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, Final, TypedDict

from gradsum.proto.hang_reports import BEFORE
from gradsum.proto.releases import UNKNOWN
from gradsum.ranges import named
from gradsum.scheduler.coordinator.status.counters import Counters, read_counters

GONE: Final = ("left", "lost")  # the states of members that are no longer in their job


class Rates(TypedDict, total=False):
    """The recent bytes per second of a member or a job. Its ``waiting`` is a fraction of time."""

    step_seconds: float | None
    waiting: float | None
    pushed: float | None  # by a worker or relay
    pulled: float | None
    bytes_in: float | None  # of a server or relay
    bytes_out: float | None
    gradients: float | None  # ``pushed``, before condensing
    condensed: float | None  # the fraction to which the bytes that it sends over TCP shrink
    network: dict[str, float] | None  # see NetworkTraffic
    shards: dict[str, float] | None  # plain_per_second, sent_per_second, cache and waiting


class MemberStatus(TypedDict, total=False):
    """A worker, relay or server. ``age`` is the seconds since its last message."""

    host: str
    site: str
    machine: str
    pid: int
    release: str
    incarnation: int
    state: str
    connected: bool
    age: float
    busy: bool
    epoch: int
    table: int
    info: dict[str, Any]  # unchecked, as in its heartbeat; ``read_status`` makes ``counters`` of it
    counters: Counters
    rates: Rates
    # Only of a worker:
    rank: int
    step: int
    idle: float
    step_time: float
    stalled: bool
    restart: int
    local: str
    # Only of a server or relay:
    index: int
    address: str
    control: str
    weight: float | None
    ranks: list[int]
    stands_by: bool


class TableServerStatus(TypedDict, total=False):
    """A table server. ``rates`` has the increase per second of its ``counters``."""

    id: str
    address: str
    host: str
    pid: int
    release: str
    age: float
    memory: int
    used: int
    table_count: int
    tables: dict[str, int]
    counters: dict[str, int]
    rates: dict[str, float | None]


class Wait(TypedDict, total=False):
    """Ranks that wait for the ``missing`` ones, and the ``places`` of those in their script."""

    ranks: list[int]
    missing: list[int]
    seconds: float
    what: str
    tensor: str  # if ``what`` is a sum
    places: list[dict[str, Any]]
    text: str


class Shares(TypedDict, total=False):
    """The measured links. See MachineShare and PairRate."""

    machines: list[dict[str, Any]]
    pairs: list[dict[str, Any]]


class Job(TypedDict, total=False):
    """What both a job's status and its row in a list say. Times are in Unix seconds."""

    job: str | None
    state: str
    failure: str
    script: str
    user: str
    started: float | None
    hang: str  # a sentence about the wait that holds the job up, or that did when it ended
    bottleneck: dict[str, str] | None  # see Bottleneck
    slow_link: dict[str, Any] | None  # see SlowLink
    shares: Shares
    network: dict[str, float] | None  # see NetworkTraffic
    shards: dict[str, float] | None  # see ShardTotals
    workers: int
    servers_expected: int
    tensors: int
    bytes: int
    release: str


class JobRow(Job, total=False):
    """A running or finished job in a list. ``about`` says what is wrong with it."""

    workers_present: int
    workers_expected: int
    servers: int
    step: int
    about: str
    ended: float | None


class ServiceStatus(TypedDict, total=False):
    """A coordinator's servers and jobs. See ``describe_pool`` for the rows of ``pool``."""

    multi_job: bool
    servers_per_job: int | None
    min_servers: int | None
    release: str
    journal: dict[str, Any] | None
    pool: list[dict[str, Any]]
    pool_counts: dict[str, int]
    shared_servers: int | None
    running: list[JobRow]
    finished: list[JobRow]
    finished_counts: dict[str, int]


class JobStatus(Job, total=False):
    """A job with its members, and the service that runs it."""

    min_workers: int
    missing: str
    failover: str
    draining: bool
    members: list[MemberStatus]
    servers: list[MemberStatus]
    relays: list[MemberStatus]
    servers_gone: list[int]
    worker_release: str
    evicted: dict[str, int]
    turned_away: int | None
    # Its plan:
    epoch: int
    slice_bytes: int
    pack_bytes: int
    packing: int
    deterministic: bool
    tunes: bool
    tune: dict[str, Any] | None
    # Its progress:
    step: int | None  # the last one that all ranks have finished
    stuck: float  # seconds since ``step`` has changed
    step_times: list[float]  # the slowest rank's recent ones, oldest first
    rates: Rates
    waits: list[Wait]
    gathers: dict[str, list[int]]
    fence: dict[str, Any] | None
    unnamed: Any
    experts: dict[str, Any]  # only for metrics
    # The service:
    jobs: list[JobRow] | None  # None from a coordinator of one job, or if a job was asked for
    most_jobs: int | None
    servers_waiting: int
    service: ServiceStatus | None
    table_servers: list[TableServerStatus]


def read_status(reply: Mapping[str, Any]) -> JobStatus:
    """Return a copy of a reply that has all keys. Omitted ones are None, or else zero or empty."""
    status: JobStatus = _make_reader(JobStatus)(reply)
    for member in (*status["members"], *status["relays"], *status["servers"]):
        member["counters"] = read_counters(member.pop("info"))
        member["release"] = member["release"] or status["worker_release"] or UNKNOWN
    if "step" not in reply:  # a coordinator of 0.9.0 has only each worker's progress
        working = [worker for worker in status["members"] if worker["state"] == "here"]
        for worker in working:
            worker["rates"]["step_seconds"] = worker["step_time"] or None
        status["step"] = min((worker["step"] for worker in working), default=None)
        status["rates"]["step_seconds"] = max((w["step_time"] for w in working), default=0) or None
    for wait in status["waits"]:
        wait["text"] = wait["text"] or _describe_wait(wait)
        if wait["tensor"]:
            wait["what"] = f"tensor {wait['tensor']}"
    rows = status["jobs"] or []
    if status["service"] is not None:
        rows = [*rows, *status["service"]["running"], *status["service"]["finished"]]
    for row in rows:
        if row["hang"]:  # the hang comes first, since the rank that fails is often another one
            row["failure"] = row["failure"].partition(BEFORE)[0]
            row["about"] = "; ".join(filter(None, [describe_hang(row), row["failure"]]))
        else:
            row["about"] = row["failure"] or row["about"]
        if row["ended"] is not None:
            row["workers_present"] = row["workers"]
    return status


def describe_hang(job: Job) -> str:
    """Return the remark about a job that a wait holds up, or ""."""
    return f"stalled: {job['hang']}" if job["hang"] else ""


def _describe_wait(wait: Wait) -> str:
    whom = named("rank", wait["missing"]) if wait["missing"] else "others"
    verb = "has" if len(wait["ranks"]) == 1 else "have"
    return f"{named('rank', wait['ranks'])} {verb} waited {wait['seconds']:.0f} s for {whom}"


@cache
def _make_reader(kind: Any) -> Callable[[Any], Any]:
    """Return a function that completes a value of this type, which is None if it was omitted."""
    origin = typing.get_origin(kind) or kind
    if kind is Any or kind is Counters:
        return lambda value: value
    if origin is typing.Union:
        read = _make_reader(typing.get_args(kind)[0])
        return lambda value: None if value is None else read(value)
    if origin is list:
        read = _make_reader(typing.get_args(kind)[0])
        return lambda value: [read(item) for item in value or ()]
    if not typing.is_typeddict(kind):
        return lambda value: origin() if value is None else value
    fields = {name: _make_reader(hint) for name, hint in typing.get_type_hints(kind).items()}

    def read_fields(value: Mapping[str, Any] | None) -> dict[str, Any]:
        known = dict(value or {})
        return known | {name: read(known.get(name)) for name, read in fields.items()}

    return read_fields

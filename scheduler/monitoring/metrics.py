"""The metrics of a job, read from the picture that ``gradsum status`` shows.

- Members are labelled by role and number, never by host or process: a member that is replaced goes
  on with the series of the lost one, and its counters start at 0, which Prometheus expects.
- The figures of a member come from its heartbeats. Before the first one it has none: a counter at 0
  would look like a new start, after which all that was counted before counts again.
- Other processes send these figures, so whatever is no usable number is left out.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from gradsum.proto.limits import MAX_RANKS
from gradsum.scheduler.monitoring.exposition import Family, Sample

Picture = Mapping[str, Any]

JOB: Final = "job_name"
"""The label with the name of the job; Prometheus itself uses ``job``."""

STATES: Final = ("idle", "waiting", "planning", "running", "failed")
ROLES: Final = {"worker": "members", "server": "servers", "relay": "relays"}
WORKER: Final = ("worker",)
SERVERS: Final = ("server", "relay")


class Metric(NamedTuple):
    """What one metric is; ``read`` takes the picture of the job or of a member."""

    name: str
    kind: str
    doc: str
    read: Callable[[Picture], Any]
    roles: tuple[str, ...] = ()  # of the members that have it; (): the job


def _info(*names: str) -> Callable[[Picture], Any]:
    """The sum of those counters of a member that it has."""

    def read(member: Picture) -> Any:
        info = member.get("info") or {}
        found = [n for name in names if (n := _number(info.get(name))) is not None]
        return sum(found) if found else None

    return read


def _told(name: str) -> Callable[[Picture], Any]:
    """A field of a member that has sent a heartbeat."""
    return lambda member: member.get(name) if member.get("info") else None


def _present(member: Picture) -> int:
    return int(member["state"] in ("here", "joined"))


EVERYONE: Final = tuple(ROLES)
METRICS: Final = (
    Metric(
        "gradsum_workers",
        "gauge",
        "Workers that take part in the job.",
        lambda job: sum(map(_present, job["members"])),
    ),
    Metric(
        "gradsum_workers_expected",
        "gauge",
        "Workers that the job starts with.",
        lambda job: job.get("workers"),
    ),
    Metric(
        "gradsum_servers",
        "gauge",
        "Servers that are there.",
        lambda job: sum(map(_present, job["servers"])),
    ),
    Metric(
        "gradsum_servers_expected",
        "gauge",
        "Servers that the job waits for at its start.",
        lambda job: job.get("servers_expected"),
    ),
    Metric("gradsum_tensors", "gauge", "Tensors of the job.", lambda job: job.get("tensors")),
    Metric(
        "gradsum_tensor_bytes",
        "gauge",
        "Size of all tensors of the job.",
        lambda job: job.get("bytes"),
    ),
    Metric(
        "gradsum_slice_bytes",
        "gauge",
        "Size of the slices into which tensors are cut.",
        lambda job: job.get("slice_bytes"),
    ),
    Metric(
        "gradsum_fence_awaited_workers",
        "gauge",
        "Workers that an open fence waits for; 0 without a fence.",
        lambda job: len((job.get("fence") or {}).get("awaited") or ()),
    ),
    Metric(
        "gradsum_member_up",
        "gauge",
        "1 while the member takes part, 0 once it is gone.",
        _present,
        EVERYONE,
    ),
    Metric(
        "gradsum_member_silent_seconds",
        "gauge",
        "Time since its last heartbeat.",
        lambda member: member.get("age"),
        EVERYONE,
    ),
    Metric(
        "gradsum_member_epoch",
        "gauge",
        "Epoch of the plan that the member follows.",
        _told("epoch"),
        EVERYONE,
    ),
    Metric(
        "gradsum_sent_bytes_total",
        "counter",
        "Bytes of gradients or sums that the member has sent.",
        _info("pushed", "bytes_out"),
        EVERYONE,
    ),
    Metric(
        "gradsum_received_bytes_total",
        "counter",
        "Bytes of gradients or sums that the member has received.",
        _info("pulled", "bytes_in"),
        EVERYONE,
    ),
    Metric(
        "gradsum_credit_bytes",
        "gauge",
        "Bytes that the member may still send at once.",
        _info("credit"),
        EVERYONE,
    ),
    Metric(
        "gradsum_in_flight_bytes",
        "gauge",
        "Bytes sent that have not been reported as arrived.",
        _info("in_flight"),
        EVERYONE,
    ),
    Metric(
        "gradsum_uplink_bytes_per_second",
        "gauge",
        "Measured rate of the member's link.",
        _info("uplink"),
        EVERYONE,
    ),
    Metric(
        "gradsum_resident_memory_bytes",
        "gauge",
        "Memory that the process uses.",
        _info("memory"),
        EVERYONE,
    ),
    Metric(
        "gradsum_machine_load_ratio",
        "gauge",
        "Part of its machine's processor time that is in use.",
        _info("load"),
        EVERYONE,
    ),
    Metric(
        "gradsum_retransmissions_total",
        "counter",
        "Pushes repeated for recovery: after a reconnect, in a new epoch, or on request.",
        _info("resends"),
        ("worker", "relay"),
    ),
    Metric("gradsum_steps_total", "counter", "Training steps.", _told("step"), WORKER),
    Metric(
        "gradsum_step_seconds",
        "gauge",
        "Duration of the last steps, on average.",
        lambda member: member.get("step_time") or None,
        WORKER,
    ),
    Metric(
        "gradsum_wait_seconds_total",
        "counter",
        "Time for which training threads have waited for sums.",
        _info("waited"),
        WORKER,
    ),
    Metric(
        "gradsum_idle_seconds",
        "gauge",
        "Time since the script last called gradsum.",
        _told("idle"),
        WORKER,
    ),
    Metric(
        "gradsum_pushes_total",
        "counter",
        "Pushes that were added to a sum.",
        _info("pushes"),
        ("server",),
    ),
    Metric("gradsum_sums_total", "counter", "Sums that were completed.", _info("sums"), SERVERS),
    Metric(
        "gradsum_duplicates_total",
        "counter",
        "Pushes that had been counted already.",
        _info("duplicates"),
        SERVERS,
    ),
    Metric(
        "gradsum_rejected_total",
        "counter",
        "Invalid messages, refused tickets and stalled connections.",
        _info("rejected"),
        SERVERS,
    ),
    Metric(
        "gradsum_waiting_rounds", "gauge", "Sums that still lack a push.", _info("rounds"), SERVERS
    ),
)

STATE: Final = Metric("gradsum_state", "gauge", "1 for the state of the job.", lambda job: None)
EPOCH: Final = Metric("gradsum_epoch", "gauge", "Epoch of the job's plan.", lambda j: j["epoch"])
EVICTIONS: Final = Metric(
    "gradsum_evictions_total",
    "counter",
    "Members that running jobs have lost, by role.",
    lambda job: job.get("evicted"),
)
REFUSED: Final = Metric(
    "gradsum_refused_connections_total",
    "counter",
    "Connections that were refused for lack of a valid key.",
    lambda job: job.get("turned_away"),
)
AWAITED: Final = Metric(
    "gradsum_awaited_rounds",
    "gauge",
    "Sums that lack this member's push, of 100 open ones on each server.",
    lambda job: None,
    ("worker", "relay"),
)
MISSING: Final = Metric(
    "gradsum_missing_steps",
    "histogram",
    "Steps of each other rank that this one lacked, at each of its steps (local SGD, slack).",
    lambda member: (member.get("info") or {}).get("missing_steps"),
    WORKER,
)

ALL: Final = (STATE, EPOCH, EVICTIONS, REFUSED, *METRICS, AWAITED, MISSING)


def families(picture: Picture) -> Iterator[Family]:
    """The metrics of a job. A server has a picture with itself only, and none of the job."""
    job = {JOB: picture.get("job") or ""}
    members = [
        (role, {**job, "role": role, "number": str(m.get("rank", m.get("index")))}, m)
        for role, key in ROLES.items()
        for m in picture.get(key, ())
    ]
    whole = "state" in picture
    if whole:
        yield _family(STATE, [({**job, "state": s}, int(s == picture["state"])) for s in STATES])
        yield _family(EPOCH, [(job, EPOCH.read(picture))])
        lost = EVICTIONS.read(picture) or {}
        yield _family(EVICTIONS, [({"role": role}, lost.get(role)) for role in ROLES])
        yield _family(REFUSED, [({}, REFUSED.read(picture))])
    for metric in METRICS:
        if metric.roles:
            having = [(labels, m) for role, labels, m in members if role in metric.roles]
            yield _family(metric, [(labels, metric.read(m)) for labels, m in having])
        elif whole:
            yield _family(metric, [(job, metric.read(picture))])
    yield _family(AWAITED, _awaited(job, picture))
    yield Family(
        *MISSING[:3],
        [
            sample
            for role, labels, m in members
            if role in MISSING.roles
            for sample in _histogram(labels, MISSING.read(m))
        ],
    )


def _family(metric: Metric, found: Iterable[tuple[Mapping[str, str], Any]]) -> Family:
    samples = [Sample(labels, n) for labels, raw in found if (n := _number(raw)) is not None]
    return Family(metric.name, metric.kind, metric.doc, samples)


def _number(raw: Any) -> float | None:
    """The value if it is a number that a metric can have."""
    if isinstance(raw, bool) or not isinstance(raw, int | float) or not math.isfinite(raw):
        return None
    return raw if raw >= 0 else None


def _awaited(job: Mapping[str, str], picture: Picture) -> Iterator[tuple[Mapping[str, str], int]]:
    """For how many sums all servers together wait for each worker or relay."""
    known = [("worker", m["rank"]) for m in picture.get("members", ())]
    known += [("relay", m["index"]) for m in picture.get("relays", ())]
    waits = dict.fromkeys(known, 0)
    for member in (*picture.get("servers", ()), *picture.get("relays", ())):
        awaited = (member.get("info") or {}).get("awaited")
        for text, rounds in awaited.items() if isinstance(awaited, Mapping) else ():
            number = int(text) if str(text).isdecimal() else -1
            who = ("worker", number) if number < MAX_RANKS else ("relay", number - MAX_RANKS)
            if (who in waits or "state" not in picture) and _number(rounds) is not None:
                waits[who] = waits.get(who, 0) + rounds
    for (role, number), rounds in waits.items():
        yield {**job, "role": role, "number": str(number)}, rounds


def _histogram(labels: Mapping[str, str], counts: Any) -> Iterator[Sample]:
    """counts: of steps that lacked none, 1, up to 2, up to 4 and so on; the last has no limit."""
    if not isinstance(counts, list | tuple) or not 2 <= len(counts) <= 64:
        return
    if not any(counts) or any(not isinstance(n, int) or n < 0 for n in counts):
        return
    total, most = 0, 0
    for kind, count in enumerate(counts):
        total, limit = total + count, 1 << kind >> 1
        most += count * limit
        bound = str(limit) if kind < len(counts) - 1 else "+Inf"
        yield Sample({**labels, "le": bound}, total, "_bucket")
    yield Sample(labels, most, "_sum")
    yield Sample(labels, total, "_count")

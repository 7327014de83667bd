"""Prometheus metrics of a job, which format its status.

- Members are labeled by role and number, never by host or process. A replacement with the same
  number continues the series, and Prometheus sees an ordinary counter reset.
- A member's counters come from its heartbeats and are omitted until the first one. Reporting 0
  would look like a reset, and Prometheus would count everything twice.
- Machines are labeled by host, and by their ID, since several may have one host name.
- Table servers belong to no job and have no number, so they are labeled by address.
- Values come from other processes, so anything that is not a valid number is omitted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from gradsum.proto.limits import MAX_RANKS
from gradsum.proto.releases import UNKNOWN
from gradsum.scheduler.coordinator.status.bottleneck import KINDS
from gradsum.scheduler.coordinator.status.counters import is_amount
from gradsum.scheduler.coordinator.status.exposition import Family, Sample
from gradsum.scheduler.coordinator.status.job_status import (
    GONE,
    JobStatus,
    MemberStatus,
    ServiceStatus,
    TableServerStatus,
    read_status,
)
from gradsum.scheduler.coordinator.status.network_traffic import (
    GATHER_CACHE,
    SHARDS_HOST,
    SHARDS_PLAIN,
    SHARDS_SENT,
    SHARDS_WAITED,
)

Labels = Mapping[str, str]

JOB: Final = "job_name"
"""The label with the name of the job; Prometheus itself uses ``job``."""

STATES: Final = ("idle", "waiting", "planning", "running", "failed")
ROLES: Final = ("worker", "server", "relay")
WORKER: Final = ("worker",)
SERVERS: Final = ("server", "relay")


class Metric(NamedTuple):
    """The definition of a metric. ``read`` extracts its value from a job's or member's status."""

    name: str
    kind: str
    doc: str
    read: Callable[[Any], Any]
    roles: tuple[str, ...] = ()  # roles that report it; empty for a job-level metric


def _counter(name: str) -> Callable[[MemberStatus], float | None]:
    """Return a function that reads a member's counter, or gives None if it has none."""
    return lambda member: member["counters"]["numbers"].get(name)


def _reported(name: str) -> Callable[[Any], Any]:
    """Return a function that reads a member's field, or gives None before its first heartbeat."""
    return lambda member: member[name] if member["counters"]["has_reported"] else None


def _planned(name: str) -> Callable[[Any], Any]:
    """Return a function that reads a job's field, or gives None before its first plan."""
    return lambda job: job[name] if job["slice_bytes"] else None


def _present(member: MemberStatus) -> int:
    return int(member["state"] in ("here", "joined"))


def _count_servers(job: JobStatus) -> int:
    if job["state"] == "idle" and job["service"] is not None:
        return job["service"]["pool_counts"]["idle"]
    return sum(map(_present, job["servers"]))


EVERYONE: Final = ROLES
METRICS: Final = (
    Metric(
        "gradsum_workers",
        "gauge",
        "Workers currently in the job.",
        lambda job: sum(map(_present, job["members"])),
    ),
    Metric(
        "gradsum_workers_expected",
        "gauge",
        "Workers required to start the job.",
        lambda job: job["workers"],
    ),
    Metric(
        "gradsum_servers",
        "gauge",
        "Connected servers; without a job, those of the pool.",
        _count_servers,
    ),
    Metric(
        "gradsum_servers_expected",
        "gauge",
        "Servers required to start the job.",
        lambda job: job["servers_expected"],
    ),
    Metric("gradsum_tensors", "gauge", "Registered tensors.", _planned("tensors")),
    Metric(
        "gradsum_tensor_bytes",
        "gauge",
        "Total size of the registered tensors.",
        _planned("bytes"),
    ),
    Metric(
        "gradsum_slice_bytes",
        "gauge",
        "Size of the slices that tensors are split into.",
        _planned("slice_bytes"),
    ),
    Metric(
        "gradsum_fence_awaited_workers",
        "gauge",
        "Workers that a pending plan change is waiting for; 0 if none is pending.",
        lambda job: len(job["fence"]["awaited"]) if job["fence"] else 0,
    ),
    Metric(
        "gradsum_member_up",
        "gauge",
        "1 while the member is in the job; 0 or absent otherwise.",
        _present,
        EVERYONE,
    ),
    Metric(
        "gradsum_member_silent_seconds",
        "gauge",
        "Time since the member's last heartbeat.",
        lambda member: member["age"] if member["pid"] else None,
        EVERYONE,
    ),
    Metric(
        "gradsum_member_epoch",
        "gauge",
        "Plan version that the member is using.",
        _reported("epoch"),
        EVERYONE,
    ),
    Metric(
        "gradsum_sent_bytes_total",
        "counter",
        "Bytes of gradients or sums sent: condensed over TCP, whole through shared memory.",
        _counter("sent"),
        EVERYONE,
    ),
    Metric(
        "gradsum_received_bytes_total",
        "counter",
        "Bytes of gradients or sums received: condensed over TCP, whole through shared memory.",
        _counter("received"),
        EVERYONE,
    ),
    Metric(
        "gradsum_network_sent_bytes_total",
        "counter",
        "Bytes of gradients or sums sent over TCP, after condensing.",
        _counter("network_sent"),
        EVERYONE,
    ),
    Metric(
        "gradsum_network_sent_plain_bytes_total",
        "counter",
        "Bytes of gradients or sums sent over TCP, before condensing.",
        _counter("network_sent_plain"),
        EVERYONE,
    ),
    Metric(
        "gradsum_network_received_bytes_total",
        "counter",
        "Bytes of gradients or sums received over TCP, after condensing.",
        _counter("network_received"),
        EVERYONE,
    ),
    Metric(
        "gradsum_network_received_plain_bytes_total",
        "counter",
        "Bytes of gradients or sums received over TCP, before condensing.",
        _counter("network_received_plain"),
        EVERYONE,
    ),
    Metric(
        "gradsum_credit_bytes",
        "gauge",
        "Bytes that flow control currently allows the member to send.",
        _counter("credit"),
        EVERYONE,
    ),
    Metric(
        "gradsum_in_flight_bytes",
        "gauge",
        "Bytes sent but not yet acknowledged.",
        _counter("in_flight"),
        EVERYONE,
    ),
    Metric(
        "gradsum_uplink_bytes_per_second",
        "gauge",
        "Measured outgoing bandwidth.",
        _counter("uplink"),
        EVERYONE,
    ),
    Metric(
        "gradsum_resident_memory_bytes",
        "gauge",
        "Resident memory of the process.",
        _counter("memory"),
        EVERYONE,
    ),
    Metric(
        "gradsum_machine_load_ratio",
        "gauge",
        "CPU utilization of the member's machine, from 0 to 1.",
        _counter("load"),
        EVERYONE,
    ),
    Metric(
        "gradsum_retransmissions_total",
        "counter",
        "Pushes retransmitted after a reconnect, after a plan change, or on request.",
        _counter("resends"),
        ("worker", "relay"),
    ),
    Metric(
        "gradsum_shard_bytes_total",
        "counter",
        "Bytes of all-gathers and reduce-scatters for other machines, before coding.",
        _counter(SHARDS_PLAIN),
        WORKER,
    ),
    Metric(
        "gradsum_shard_sent_bytes_total",
        "counter",
        "Bytes that those all-gathers and reduce-scatters took on the network.",
        _counter(SHARDS_SENT),
        WORKER,
    ),
    Metric(
        "gradsum_shard_wait_seconds_total",
        "counter",
        "Time that the script has waited in those calls, but not for its GPU.",
        _counter(SHARDS_WAITED),
        WORKER,
    ),
    Metric(
        "gradsum_shard_host_seconds_total",
        "counter",
        "The part of that time in which the worker coded, encrypted, copied or added shards.",
        _counter(SHARDS_HOST),
        WORKER,
    ),
    Metric(
        "gradsum_gather_cache_bytes",
        "gauge",
        "Host memory that holds gathered weights.",
        _counter(GATHER_CACHE),
        WORKER,
    ),
    Metric("gradsum_steps_total", "counter", "Training steps.", _reported("step"), WORKER),
    Metric(
        "gradsum_step_seconds",
        "gauge",
        "Mean duration of recent steps.",
        lambda member: member["step_time"] or None,
        WORKER,
    ),
    Metric(
        "gradsum_wait_seconds_total",
        "counter",
        "Time that training threads have spent waiting for sums.",
        _counter("waited"),
        WORKER,
    ),
    Metric(
        "gradsum_idle_seconds",
        "gauge",
        "Time since the script last called gradsum.",
        _reported("idle"),
        WORKER,
    ),
    Metric(
        "gradsum_pushes_total",
        "counter",
        "Pushes that were added to a sum.",
        _counter("pushes"),
        ("server",),
    ),
    Metric(
        "gradsum_busy_seconds_total",
        "counter",
        "Time in which the busiest thread of the process ran or waited for a core.",
        _counter("busy_seconds"),
        SERVERS,
    ),
    Metric("gradsum_sums_total", "counter", "Completed sums.", _counter("sums"), SERVERS),
    Metric(
        "gradsum_duplicates_total",
        "counter",
        "Duplicate pushes that were ignored.",
        _counter("duplicates"),
        SERVERS,
    ),
    Metric(
        "gradsum_rejected_total",
        "counter",
        "Invalid messages, refused tickets and stalled connections.",
        _counter("rejected"),
        SERVERS,
    ),
    Metric(
        "gradsum_waiting_rounds",
        "gauge",
        "Open sums that are waiting for a push.",
        _counter("rounds"),
        SERVERS,
    ),
)

STATE: Final = Metric(
    "gradsum_state",
    "gauge",
    "1 for the job's current state, 0 for the other states.",
    lambda job: None,
)
EPOCH: Final = Metric(
    "gradsum_epoch", "gauge", "Current plan version of the job.", lambda j: j["epoch"]
)
EVICTIONS: Final = Metric(
    "gradsum_evictions_total",
    "counter",
    "Members lost from running jobs, by role.",
    lambda job: job["evicted"],
)
REFUSED: Final = Metric(
    "gradsum_refused_connections_total",
    "counter",
    "Connections refused because they had no valid key.",
    lambda job: job["turned_away"],
)
AWAITED: Final = Metric(
    "gradsum_awaited_rounds",
    "gauge",
    "Open sums waiting for this member (up to 100 sampled per server).",
    lambda job: None,
    ("worker", "relay"),
)
MISSING: Final = Metric(
    "gradsum_missing_steps",
    "histogram",
    "Staleness of other ranks' updates in steps, sampled every step (local SGD, slack).",
    lambda member: member["counters"]["missing_steps"],
    WORKER,
)
EXPERT_TOKENS: Final = Metric(
    "gradsum_expert_tokens_total",
    "counter",
    "Tokens processed by each expert, by layer and expert.",
    lambda layer: layer["tokens"],
)
EXPERT_DROPS: Final = Metric(
    "gradsum_expert_dropped_tokens_total",
    "counter",
    "Token assignments dropped because an expert was at capacity, by layer.",
    lambda layer: layer["dropped"],
)
BOTTLENECK: Final = Metric(
    "gradsum_bottleneck",
    "gauge",
    "1 for the kind of limit on the job's speed, 0 for the others; absent until it is measured.",
    lambda job: job["bottleneck"],
)
SLOW_LINK: Final = Metric(
    "gradsum_slow_link_bytes_per_second",
    "gauge",
    "Measured rate of the slowest link in use; absent if the links are equal.",
    lambda link: link["rate"],
)
SUGGESTED_SITES: Final = Metric(
    "gradsum_suggested_sites",
    "gauge",
    "Groups of machines that should each be a site; 0 if there are none.",
    lambda link: len(link["groups"]),
)
MACHINE_METRICS: Final = (
    Metric(
        "gradsum_machine_share_ratio",
        "gauge",
        "Fraction of the job's bytes that the machine sums.",
        lambda machine: machine["share"],
    ),
    Metric(
        "gradsum_machine_rate_bytes_per_second",
        "gauge",
        "Measured rate of the machine; a lower bound unless it is slow.",
        lambda machine: machine["rate"] or None,
    ),
    Metric(
        "gradsum_machine_slow",
        "gauge",
        "1 if the machine's link or processor is slower than those of the others.",
        lambda machine: int(bool(machine["limit"])),
    ),
)
POOL: Final = Metric(
    "gradsum_pool_servers",
    "gauge",
    "Servers of the coordinator, by state: serving, idle, draining or silent.",
    lambda service: service["pool_counts"],
)
SERVICE_METRICS: Final = (
    Metric(
        "gradsum_shared_servers",
        "gauge",
        "The operator's servers that are serving, lent or idle; not those of launchers.",
        lambda service: service["shared_servers"],
    ),
    Metric(
        "gradsum_servers_per_job",
        "gauge",
        "Servers that each job should have (--servers).",
        lambda service: service["servers_per_job"],
    ),
    Metric(
        "gradsum_min_servers",
        "gauge",
        "Servers without which no job starts (--min-servers, or else --servers).",
        lambda service: service["min_servers"],
    ),
    Metric(
        "gradsum_journal_writable",
        "gauge",
        "1 if the journal can be written, also for a new job; absent without a journal.",
        lambda service: int(service["journal"]["writable"]) if service["journal"] else None,
    ),
)
COORDINATOR_INFO: Final = Metric(
    "gradsum_coordinator_info",
    "gauge",
    "1, with the coordinator's release as a label.",
    lambda service: service["release"],
)
MEMBER_INFO: Final = Metric(
    "gradsum_member_info",
    "gauge",
    "1 while the member is in the job, with its release as a label.",
    lambda member: member["release"],
    EVERYONE,
)
SERVER_RELEASES: Final = Metric(
    "gradsum_shared_server_releases",
    "gauge",
    "The operator's servers, with or without a job, by host and release.",
    lambda service: Counter(
        (server["host"], server["release"]) for server in service["pool"] if server["shared"]
    ),
)
TABLE_SERVER_INFO: Final = Metric(
    "gradsum_table_server_info",
    "gauge",
    "1, with the table server's release as a label.",
    lambda server: server["release"],
)
JOBS: Final = Metric(
    "gradsum_jobs",
    "gauge",
    "Jobs that have not finished, by state.",
    lambda service: Counter(job["state"] for job in service["running"]),
)
FINISHED: Final = Metric(
    "gradsum_finished_jobs_total",
    "counter",
    "Finished jobs, by outcome: done, failed or stopped.",
    lambda service: service["finished_counts"],
)
TABLE_SERVERS: Final = Metric(
    "gradsum_table_servers", "gauge", "Registered table servers; absent if there are none.", len
)
TABLE_BYTES: Final = Metric(
    "gradsum_table_bytes",
    "gauge",
    "Memory reserved for a hosted table on all servers, with replicas and optimizer state.",
    lambda server: server["tables"],
)
TABLE_SERVER_METRICS: Final = (
    Metric(
        "gradsum_table_server_memory_limit_bytes",
        "gauge",
        "Memory that the server's tables may use.",
        lambda server: server["memory"],
    ),
    Metric(
        "gradsum_table_server_memory_used_bytes",
        "gauge",
        "Memory that the server's tables have reserved.",
        lambda server: server["used"],
    ),
    Metric(
        "gradsum_table_server_fetched_rows_total",
        "counter",
        "Rows that workers have fetched.",
        lambda server: server["counters"].get("rows_fetched"),
    ),
    Metric(
        "gradsum_table_server_updated_rows_total",
        "counter",
        "Rows that optimizer steps have updated.",
        lambda server: server["counters"].get("rows_updated"),
    ),
    Metric(
        "gradsum_table_server_received_bytes_total",
        "counter",
        "Bytes that the table server has received.",
        lambda server: server["counters"].get("bytes_received"),
    ),
    Metric(
        "gradsum_table_server_sent_bytes_total",
        "counter",
        "Bytes that the table server has sent.",
        lambda server: server["counters"].get("bytes_sent"),
    ),
)


def families(snapshot: Mapping[str, Any]) -> Iterator[Family]:
    """Convert a status snapshot to Prometheus metrics. Only a coordinator's has job-level ones."""
    gone = [{"index": index, "state": "lost"} for index in snapshot.get("servers_gone", ())]
    status = read_status({**snapshot, "servers": [*snapshot.get("servers", ()), *gone]})
    job = {JOB: status["job"] or ""}
    groups = status["members"], status["servers"], status["relays"]
    members = [
        (role, {**job, "role": role, "number": str(m["rank" if role in WORKER else "index"])}, m)
        for role, group in zip(ROLES, groups, strict=True)
        for m in group
    ]
    if status["state"]:
        yield _family(STATE, [({**job, "state": s}, int(s == status["state"])) for s in STATES])
        yield _family(EPOCH, [(job, EPOCH.read(status))])
        lost = EVICTIONS.read(status)
        yield _family(EVICTIONS, [({"role": role}, lost.get(role)) for role in ROLES])
        yield _family(REFUSED, [({}, REFUSED.read(status))])
    for metric in METRICS:
        if metric.roles:
            having = [(labels, m) for role, labels, m in members if role in metric.roles]
            yield _family(metric, [(labels, metric.read(m)) for labels, m in having])
        elif status["state"]:
            yield _family(metric, [(job, metric.read(status))])
    yield _family(MEMBER_INFO, _member_releases(members))
    yield _family(AWAITED, _awaited(job, status))
    workers = [(labels, m) for role, labels, m in members if role in MISSING.roles]
    yield Family(*MISSING[:3], [sample for each in workers for sample in _histogram(*each)])
    yield from _expert_families(job, status["experts"])
    if found := BOTTLENECK.read(status):
        yield _family(BOTTLENECK, [({**job, "kind": k}, int(k == found["kind"])) for k in KINDS])
    yield from _link_families(job, status)
    if status["service"] is not None:
        yield from _service_families(status["service"])
    yield from _table_families(status["table_servers"])


def _member_releases(
    members: Iterable[tuple[str, Labels, MemberStatus]],
) -> Iterator[tuple[Labels, int]]:
    """Yield a sample for each current member."""
    for _, labels, member in members:
        release = MEMBER_INFO.read(member)
        has_reported = release != UNKNOWN or member["counters"]["has_reported"]
        if has_reported and member["state"] not in GONE:
            yield {**labels, "release": release}, 1


def _link_families(job: Labels, status: JobStatus) -> Iterator[Family]:
    """Yield the slow link and the machines' shares, or nothing before a job runs."""
    if not (machines := status["shares"]["machines"]):
        return
    link = status["slow_link"] or {"rate": None, "groups": ()}
    for metric in SLOW_LINK, SUGGESTED_SITES:
        yield _family(metric, [(job, metric.read(link))])
    labeled = [
        ({**job, **{key: m[key] for key in ("host", "site", "machine")}}, m) for m in machines
    ]
    for metric in MACHINE_METRICS:
        yield _family(metric, [(labels, metric.read(machine)) for labels, machine in labeled])


def _service_families(service: ServiceStatus) -> Iterator[Family]:
    """Yield the numbers of servers and jobs, the releases, and the state of the journal."""
    yield _family(POOL, [({"state": state}, n) for state, n in POOL.read(service).items()])
    for metric in SERVICE_METRICS:
        yield _family(metric, [({}, metric.read(service))])
    yield _family(COORDINATOR_INFO, [({"release": COORDINATOR_INFO.read(service) or UNKNOWN}, 1)])
    releases = SERVER_RELEASES.read(service).items()
    yield _family(SERVER_RELEASES, [({"host": h, "release": r}, n) for (h, r), n in releases])
    jobs = JOBS.read(service)
    yield _family(JOBS, [({"state": state}, jobs[state]) for state in STATES if state != "idle"])
    yield _family(FINISHED, [({"outcome": how}, n) for how, n in FINISHED.read(service).items()])


def _table_families(entries: Iterable[TableServerStatus]) -> Iterator[Family]:
    """Yield the metrics of table servers, or nothing if there are none."""
    # Until a lease expires, a replacement may share an address with its predecessor.
    servers = {server["address"]: server for server in entries}
    if not servers:
        return
    yield _family(TABLE_SERVERS, [({}, TABLE_SERVERS.read(servers))])
    releases = [{"address": a, "release": TABLE_SERVER_INFO.read(s)} for a, s in servers.items()]
    yield _family(TABLE_SERVER_INFO, [(labels, 1) for labels in releases if labels["release"]])
    tables: Counter[str] = Counter()
    for server in servers.values():
        tables.update(TABLE_BYTES.read(server))
    yield _family(TABLE_BYTES, [({"table": name}, size) for name, size in tables.items()])
    for metric in TABLE_SERVER_METRICS:
        found = [({"address": address}, metric.read(server)) for address, server in servers.items()]
        yield _family(metric, found)


def _expert_families(job: Mapping[str, str], layers: Mapping[str, Any]) -> Iterator[Family]:
    """Yield the token counts of mixture-of-experts layers."""
    labeled = [({**job, "layer": name}, layer) for name, layer in layers.items()]
    tokens = [
        ({**labels, "expert": str(expert)}, count)
        for labels, layer in labeled
        for expert, count in enumerate(EXPERT_TOKENS.read(layer))
    ]
    yield _family(EXPERT_TOKENS, tokens)
    yield _family(EXPERT_DROPS, [(labels, EXPERT_DROPS.read(layer)) for labels, layer in labeled])


def _family(metric: Metric, found: Iterable[tuple[Labels, Any]]) -> Family:
    samples = [Sample(labels, value) for labels, value in found if is_amount(value)]
    return Family(metric.name, metric.kind, metric.doc, samples)


def _awaited(job: Labels, status: JobStatus) -> Iterator[tuple[Labels, float]]:
    """Yield the number of sums waiting for each worker or relay, totaled over all servers."""
    known = [("worker", m["rank"]) for m in status["members"]]
    known += [("relay", m["index"]) for m in status["relays"]]
    waits: dict[tuple[str, int], float] = dict.fromkeys(known, 0)
    for member in (*status["servers"], *status["relays"]):
        for number, rounds in member["counters"]["awaited"].items():
            who = ("worker", number) if number < MAX_RANKS else ("relay", number - MAX_RANKS)
            if who in waits or not status["state"]:
                waits[who] = waits.get(who, 0) + rounds
    for (role, number), rounds in waits.items():
        yield {**job, "role": role, "number": str(number)}, rounds


def _histogram(labels: Labels, worker: MemberStatus) -> Iterator[Sample]:
    """Yield the samples of a staleness histogram, whose last bucket is unbounded.

    For a worker that does not report the sum of its observations, their upper bounds are added.
    """
    counts = MISSING.read(worker)
    if not counts:
        return
    total, most = 0, 0
    for kind, count in enumerate(counts):
        total, limit = total + count, 1 << kind >> 1
        most += count * limit
        bound = str(limit) if kind < len(counts) - 1 else "+Inf"
        yield Sample({**labels, "le": bound}, total, "_bucket")
    exact = worker["counters"]["missing_sum"]
    yield Sample(labels, most if exact is None else exact, "_sum")
    yield Sample(labels, total, "_count")

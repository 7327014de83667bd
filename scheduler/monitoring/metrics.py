"""Prometheus metrics of a job, derived from the dictionary that ``gradsum status`` shows.

- Members are labeled by role and number, never by host or process. A replacement with the same
  number continues the series, and Prometheus sees an ordinary counter reset.
- A member's counters come from its heartbeats and are omitted until the first one. Reporting 0
  would look like a reset, and Prometheus would count everything twice.
- Machines are labeled by host, and by their ID, since several may have one host name.
- Table servers belong to no job and have no number, so they are labeled by address.
- Values come from other processes, so anything that is not a valid number is omitted.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from gradsum.proto.expert_counts import EXPERTS
from gradsum.proto.limits import MAX_RANKS
from gradsum.proto.releases import UNKNOWN
from gradsum.scheduler.monitoring.bottleneck import KINDS
from gradsum.scheduler.monitoring.exposition import Family, Sample
from gradsum.scheduler.monitoring.network_traffic import (
    GATHER_CACHE,
    RECEIVED,
    SENT,
    SHARDS_HOST,
    SHARDS_PLAIN,
    SHARDS_SENT,
    SHARDS_WAITED,
    read_tcp_bytes,
)
from gradsum.scheduler.monitoring.progress import is_waiting_known

Snapshot = Mapping[str, Any]

JOB: Final = "job_name"
"""The label with the name of the job; Prometheus itself uses ``job``."""

STATES: Final = ("idle", "waiting", "planning", "running", "failed")
ROLES: Final = {"worker": "members", "server": "servers", "relay": "relays"}
WORKER: Final = ("worker",)
SERVERS: Final = ("server", "relay")


class Metric(NamedTuple):
    """The definition of a metric. ``read`` extracts its value from a job's or member's status."""

    name: str
    kind: str
    doc: str
    read: Callable[[Snapshot], Any]
    roles: tuple[str, ...] = ()  # roles that report it; empty for a job-level metric


def _info(*names: str) -> Callable[[Snapshot], Any]:
    """Return a function that adds up these counters in a member's status; None if it has none."""

    def read(member: Snapshot) -> Any:
        info = member.get("info") or {}
        found = [n for name in names if (n := _number(info.get(name))) is not None]
        return sum(found) if found else None

    return read


def _over_tcp(names: Iterable[str], *, plain: bool) -> Callable[[Snapshot], Any]:
    """Return a function that adds up the part of these counters that went over TCP."""

    def read(member: Snapshot) -> Any:
        found = read_tcp_bytes(member.get("info") or {}, *names)
        return found and (found.plain if plain else found.condensed)

    return read


def _reported(name: str) -> Callable[[Snapshot], Any]:
    """Return a function that reads a member's field, or gives None before its first heartbeat."""
    return lambda member: member.get(name) if member.get("info") else None


def _present(member: Snapshot) -> int:
    return int(member["state"] in ("here", "joined"))


def _count_servers(job: Snapshot) -> int:
    if job["state"] == "idle" and "service" in job:
        return int(job["service"]["pool_counts"]["idle"])
    return sum(map(_present, job["servers"]))


EVERYONE: Final = tuple(ROLES)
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
        lambda job: job.get("workers"),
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
        lambda job: job.get("servers_expected"),
    ),
    Metric("gradsum_tensors", "gauge", "Registered tensors.", lambda job: job.get("tensors")),
    Metric(
        "gradsum_tensor_bytes",
        "gauge",
        "Total size of the registered tensors.",
        lambda job: job.get("bytes"),
    ),
    Metric(
        "gradsum_slice_bytes",
        "gauge",
        "Size of the slices that tensors are split into.",
        lambda job: job.get("slice_bytes"),
    ),
    Metric(
        "gradsum_fence_awaited_workers",
        "gauge",
        "Workers that a pending plan change is waiting for; 0 if none is pending.",
        lambda job: len((job.get("fence") or {}).get("awaited") or ()),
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
        lambda member: member.get("age"),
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
        _info(*SENT),
        EVERYONE,
    ),
    Metric(
        "gradsum_received_bytes_total",
        "counter",
        "Bytes of gradients or sums received: condensed over TCP, whole through shared memory.",
        _info(*RECEIVED),
        EVERYONE,
    ),
    Metric(
        "gradsum_network_sent_bytes_total",
        "counter",
        "Bytes of gradients or sums sent over TCP, after condensing.",
        _over_tcp(SENT, plain=False),
        EVERYONE,
    ),
    Metric(
        "gradsum_network_sent_plain_bytes_total",
        "counter",
        "Bytes of gradients or sums sent over TCP, before condensing.",
        _over_tcp(SENT, plain=True),
        EVERYONE,
    ),
    Metric(
        "gradsum_network_received_bytes_total",
        "counter",
        "Bytes of gradients or sums received over TCP, after condensing.",
        _over_tcp(RECEIVED, plain=False),
        EVERYONE,
    ),
    Metric(
        "gradsum_network_received_plain_bytes_total",
        "counter",
        "Bytes of gradients or sums received over TCP, before condensing.",
        _over_tcp(RECEIVED, plain=True),
        EVERYONE,
    ),
    Metric(
        "gradsum_credit_bytes",
        "gauge",
        "Bytes that flow control currently allows the member to send.",
        _info("credit"),
        EVERYONE,
    ),
    Metric(
        "gradsum_in_flight_bytes",
        "gauge",
        "Bytes sent but not yet acknowledged.",
        _info("in_flight"),
        EVERYONE,
    ),
    Metric(
        "gradsum_uplink_bytes_per_second",
        "gauge",
        "Measured outgoing bandwidth.",
        _info("uplink"),
        EVERYONE,
    ),
    Metric(
        "gradsum_resident_memory_bytes",
        "gauge",
        "Resident memory of the process.",
        _info("memory"),
        EVERYONE,
    ),
    Metric(
        "gradsum_machine_load_ratio",
        "gauge",
        "CPU utilization of the member's machine, from 0 to 1.",
        _info("load"),
        EVERYONE,
    ),
    Metric(
        "gradsum_retransmissions_total",
        "counter",
        "Pushes retransmitted after a reconnect, after a plan change, or on request.",
        _info("resends"),
        ("worker", "relay"),
    ),
    Metric(
        "gradsum_shard_bytes_total",
        "counter",
        "Bytes of all-gathers and reduce-scatters for other machines, before coding.",
        _info(SHARDS_PLAIN),
        WORKER,
    ),
    Metric(
        "gradsum_shard_sent_bytes_total",
        "counter",
        "Bytes that those all-gathers and reduce-scatters took on the network.",
        _info(SHARDS_SENT),
        WORKER,
    ),
    Metric(
        "gradsum_shard_wait_seconds_total",
        "counter",
        "Time that the script has waited in those calls, but not for its GPU.",
        _info(SHARDS_WAITED),
        WORKER,
    ),
    Metric(
        "gradsum_shard_host_seconds_total",
        "counter",
        "The part of that time in which the worker coded, encrypted, copied or added shards.",
        _info(SHARDS_HOST),
        WORKER,
    ),
    Metric(
        "gradsum_gather_cache_bytes",
        "gauge",
        "Host memory that holds gathered weights.",
        _info(GATHER_CACHE),
        WORKER,
    ),
    Metric("gradsum_steps_total", "counter", "Training steps.", _reported("step"), WORKER),
    Metric(
        "gradsum_step_seconds",
        "gauge",
        "Mean duration of recent steps.",
        lambda member: member.get("step_time") or None,
        WORKER,
    ),
    Metric(
        "gradsum_wait_seconds_total",
        "counter",
        "Time that training threads have spent waiting for sums.",
        lambda m: _info("waited")(m) if is_waiting_known(m.get("info") or {}) else None,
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
        _info("pushes"),
        ("server",),
    ),
    Metric(
        "gradsum_busy_seconds_total",
        "counter",
        "Time in which the busiest thread of the process ran or waited for a core.",
        _info("busy_seconds"),
        SERVERS,
    ),
    Metric("gradsum_sums_total", "counter", "Completed sums.", _info("sums"), SERVERS),
    Metric(
        "gradsum_duplicates_total",
        "counter",
        "Duplicate pushes that were ignored.",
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
        "gradsum_waiting_rounds",
        "gauge",
        "Open sums that are waiting for a push.",
        _info("rounds"),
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
    lambda job: job.get("evicted"),
)
REFUSED: Final = Metric(
    "gradsum_refused_connections_total",
    "counter",
    "Connections refused because they had no valid key.",
    lambda job: job.get("turned_away"),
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
    lambda member: (member.get("info") or {}).get("missing_steps"),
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
    lambda job: job.get("bottleneck"),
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
        lambda service: service.get("shared_servers"),
    ),
    Metric(
        "gradsum_servers_per_job",
        "gauge",
        "Servers that each job should have (--servers).",
        lambda service: service.get("servers_per_job"),
    ),
    Metric(
        "gradsum_min_servers",
        "gauge",
        "Servers without which no job starts (--min-servers, or else --servers).",
        lambda service: service.get("min_servers"),
    ),
    Metric(
        "gradsum_journal_writable",
        "gauge",
        "1 if the journal can be written, also for a new job; absent without a journal.",
        lambda service: int(service["journal"]["writable"]) if service.get("journal") else None,
    ),
)
COORDINATOR_INFO: Final = Metric(
    "gradsum_coordinator_info",
    "gauge",
    "1, with the coordinator's release as a label.",
    lambda service: service.get("release"),
)
MEMBER_INFO: Final = Metric(
    "gradsum_member_info",
    "gauge",
    "1 while the member is in the job, with its release as a label.",
    lambda member: member.get("release"),
    EVERYONE,
)
SERVER_RELEASES: Final = Metric(
    "gradsum_shared_server_releases",
    "gauge",
    "The operator's servers, with or without a job, by host and release.",
    lambda service: Counter(
        (server["host"], server["release"])
        for server in service.get("pool", ())
        if server["shared"]
    ),
)
TABLE_SERVER_INFO: Final = Metric(
    "gradsum_table_server_info",
    "gauge",
    "1, with the table server's release as a label.",
    lambda server: server.get("release"),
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


def families(snapshot: Snapshot) -> Iterator[Family]:
    """Convert a status snapshot to Prometheus metrics. Only a coordinator's has job-level ones."""
    job = {JOB: snapshot.get("job") or ""}
    members = [
        (role, {**job, "role": role, "number": str(m.get("rank", m.get("index")))}, m)
        for role, key in ROLES.items()
        for m in snapshot.get(key, ())
    ]
    members += [
        ("server", {**job, "role": "server", "number": str(index)}, {"state": "lost"})
        for index in snapshot.get("servers_gone", ())
    ]
    whole = "state" in snapshot
    if whole:
        yield _family(STATE, [({**job, "state": s}, int(s == snapshot["state"])) for s in STATES])
        yield _family(EPOCH, [(job, EPOCH.read(snapshot))])
        lost = EVICTIONS.read(snapshot) or {}
        yield _family(EVICTIONS, [({"role": role}, lost.get(role)) for role in ROLES])
        yield _family(REFUSED, [({}, REFUSED.read(snapshot))])
    for metric in METRICS:
        if metric.roles:
            having = [(labels, m) for role, labels, m in members if role in metric.roles]
            yield _family(metric, [(labels, metric.read(m)) for labels, m in having])
        elif whole:
            yield _family(metric, [(job, metric.read(snapshot))])
    yield _family(MEMBER_INFO, _member_releases(members, snapshot.get("worker_release", UNKNOWN)))
    yield _family(AWAITED, _awaited(job, snapshot))
    yield Family(
        *MISSING[:3],
        [
            sample
            for role, labels, m in members
            if role in MISSING.roles
            for sample in _histogram(labels, MISSING.read(m), m.get("info") or {})
        ],
    )
    yield from _expert_families(job, snapshot.get(EXPERTS, {}))
    if found := BOTTLENECK.read(snapshot):
        yield _family(BOTTLENECK, [({**job, "kind": k}, int(k == found["kind"])) for k in KINDS])
    yield from _link_families(job, snapshot)
    if "service" in snapshot:
        yield from _service_families(snapshot["service"])
    yield from _table_families(snapshot.get("table_servers", ()))


def _member_releases(
    members: Iterable[tuple[str, Mapping[str, str], Snapshot]], usual: str
) -> Iterator[tuple[Mapping[str, str], int]]:
    """Yield a sample for each current member. A large job's status omits the ``usual`` release."""
    for _, labels, member in members:
        release = MEMBER_INFO.read(member) or usual
        has_reported = release != UNKNOWN or member.get("info")
        if has_reported and member["state"] not in ("left", "lost"):
            yield {**labels, "release": release}, 1


def _link_families(job: Mapping[str, str], snapshot: Snapshot) -> Iterator[Family]:
    """Yield the slow link and the machines' shares, or nothing before a job runs."""
    if not (machines := (snapshot.get("shares") or {}).get("machines")):
        return
    link = snapshot.get("slow_link") or {"rate": None, "groups": ()}
    for metric in SLOW_LINK, SUGGESTED_SITES:
        yield _family(metric, [(job, metric.read(link))])
    labeled = [
        ({**job, **{key: m[key] for key in ("host", "site", "machine")}}, m) for m in machines
    ]
    for metric in MACHINE_METRICS:
        yield _family(metric, [(labels, metric.read(machine)) for labels, machine in labeled])


def _service_families(service: Snapshot) -> Iterator[Family]:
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


def _table_families(entries: Iterable[Snapshot]) -> Iterator[Family]:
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


def _expert_families(job: Mapping[str, str], layers: Snapshot) -> Iterator[Family]:
    """Yield the token counts of mixture-of-experts layers."""
    labeled = [({**job, "layer": name}, layer) for name, layer in layers.items()]
    tokens = [
        ({**labels, "expert": str(expert)}, count)
        for labels, layer in labeled
        for expert, count in enumerate(EXPERT_TOKENS.read(layer))
    ]
    yield _family(EXPERT_TOKENS, tokens)
    yield _family(EXPERT_DROPS, [(labels, EXPERT_DROPS.read(layer)) for labels, layer in labeled])


def _family(metric: Metric, found: Iterable[tuple[Mapping[str, str], Any]]) -> Family:
    samples = [Sample(labels, n) for labels, raw in found if (n := _number(raw)) is not None]
    return Family(metric.name, metric.kind, metric.doc, samples)


def _number(raw: Any) -> float | None:
    """Return ``raw`` if it is a finite, non-negative number, else None."""
    if isinstance(raw, bool) or not isinstance(raw, int | float) or not math.isfinite(raw):
        return None
    return raw if raw >= 0 else None


def _awaited(job: Mapping[str, str], snapshot: Snapshot) -> Iterator[tuple[Mapping[str, str], int]]:
    """Yield the number of sums waiting for each worker or relay, totaled over all servers."""
    known = [("worker", m["rank"]) for m in snapshot.get("members", ())]
    known += [("relay", m["index"]) for m in snapshot.get("relays", ())]
    waits = dict.fromkeys(known, 0)
    for member in (*snapshot.get("servers", ()), *snapshot.get("relays", ())):
        awaited = (member.get("info") or {}).get("awaited")
        for text, rounds in awaited.items() if isinstance(awaited, Mapping) else ():
            number = int(text) if str(text).isdecimal() else -1
            who = ("worker", number) if number < MAX_RANKS else ("relay", number - MAX_RANKS)
            if (who in waits or "state" not in snapshot) and _number(rounds) is not None:
                waits[who] = waits.get(who, 0) + rounds
    for (role, number), rounds in waits.items():
        yield {**job, "role": role, "number": str(number)}, rounds


def _histogram(labels: Mapping[str, str], counts: Any, info: Snapshot) -> Iterator[Sample]:
    """Yield the samples of a staleness histogram.

    ``counts`` has buckets with upper bounds 0, 1, 2, 4 and so on; the last is unbounded. For a
    worker that does not report the sum of its observations, their upper bounds are added.
    """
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
    match info.get("missing_sum"):
        case (int(exact),) if exact >= 0:
            most = exact
    yield Sample(labels, most, "_sum")
    yield Sample(labels, total, "_count")

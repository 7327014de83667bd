"""``gradsum status``: shows the coordinator's job, its members, and the table servers."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from gradsum.deploy.inspect.shares import describe_slow_link, format_share_row
from gradsum.deploy.progress import Progress
from gradsum.deploy.service.queries import ask
from gradsum.deploy.terminal_text import format_count, join_printable
from gradsum.proto.transport.keys import keys_of
from gradsum.ranges import format_bytes, format_ranges, named
from gradsum.scheduler.coordinator.status.job_status import (
    GONE,
    JobRow,
    JobStatus,
    MemberStatus,
    ServiceStatus,
    TableServerStatus,
    read_status,
)
from gradsum.settings.table import Settings

Row = Sequence[Any]

SHOWN_TABLES: Final = 20  # hosted tables that are listed, the largest first
_ORIGIN: Final = ("script", "user", "started")


def run(settings: Settings, timeout: float, *, as_json: bool, job: str = "") -> int:
    """Print the status of the service, or of the named job, and return 0.

    Raises:
        Unreachable: If the coordinator does not reply within ``timeout`` seconds.
    """
    status = fetch_status(settings, timeout, job)
    print(json.dumps(status, indent=2) if as_json else join_printable(describe(status)))
    return 0


def fetch_status(settings: Settings, timeout: float, job: str = "") -> dict[str, Any]:
    """Request the coordinator's status while showing a progress indicator."""
    with Progress(f"waiting for the coordinator at {settings.coordinator}"):
        return ask(settings.coordinator or "", timeout, keys_of(settings, "admin"), job)


def describe(reply: Mapping[str, Any]) -> Iterator[str]:
    """Yield a coordinator's reply as lines of text."""
    status = read_status(reply)
    yield from _describe_jobs(status)
    if status["service"] is not None and status["jobs"] is not None:  # not with --job
        yield from _describe_pool(status["service"])
    if status["table_servers"]:
        yield from _describe_table_servers(status["table_servers"])
    yield ""
    yield from _describe_releases(status)


def _describe_releases(status: JobStatus) -> Iterator[str]:
    """Yield a table of the processes by role and release."""
    service = status["service"]
    jobs = status["jobs"]
    groups: dict[str, Sequence[Mapping[str, Any]]] = {
        "worker": status["members"],
        "relay": status["relays"],
        "server": status["servers"] if service is None or jobs is None else service["pool"],
        "table server": status["table_servers"],
    }
    rows: list[Row] = [("coordinator", status["release"], "")]
    for role, members in groups.items():
        by_release: dict[str, list[Mapping[str, Any]]] = {}
        for member in members:
            by_release.setdefault(member["release"], []).append(member)
        for release, found in by_release.items():
            if role == "worker":
                who = named("rank", [member["rank"] for member in found])
            else:
                who = ", ".join(dict.fromkeys(member["host"] for member in found))
            rows.append((role, release, who))
    if jobs is not None and len(jobs) > 1:
        rows += [("worker", job["release"], f"job {job['job']}") for job in jobs]
    yield from columns(("role", "release", "who"), rows)


def _describe_journal(status: JobStatus) -> Iterator[str]:
    """Yield whether the journal can be written, if there is one."""
    journal = None if status["service"] is None else status["service"]["journal"]
    if journal is None:
        return
    if journal["error"]:
        yield f"journal  cannot be written: {journal['error']}; new tensors are refused"
    else:
        yield "journal  can be written"


def _describe_pool(service: ServiceStatus) -> Iterator[str]:
    """Yield the servers of a multi-job service."""
    yield ""
    yield f"pool     {summarize_pool(service['pool_counts'])}"
    if service["pool"]:
        yield from columns(
            ("server", "host", "state", "jobs", "heard s"),
            [
                (
                    server["address"].removeprefix("tcp://"),
                    *(server[key] for key in ("host", "state", "jobs")),
                    f"{server['age']:.1f}",
                )
                for server in service["pool"]
            ],
        )


def summarize_pool(counts: Mapping[str, int]) -> str:
    """Format the numbers of servers by state, such as ``3 servers: 2 serving, 1 idle``."""
    total = sum(counts.values())
    states = ", ".join(f"{count} {state}" for state, count in counts.items() if count)
    return f"{total} server{'s' * (total != 1)}: {states}" if total else "no servers"


def _describe_table_servers(servers: Sequence[TableServerStatus]) -> Iterator[str]:
    """Yield the table servers, and the largest tables with their size on all servers."""
    yield ""
    head = ("table server", "host", "pid", "tables", "memory", "rows fetched", "rows updated")
    yield from columns((*head, "heard s"), [_table_server(server) for server in servers])
    sizes: Counter[str] = Counter()
    for server in servers:
        sizes.update(server["tables"])
    if not sizes:
        return
    yield ""
    yield from columns(
        ("table", "servers", "size"),
        [
            (name, sum(name in server["tables"] for server in servers), format_bytes(size))
            for name, size in sizes.most_common(SHOWN_TABLES)
        ],
    )
    if len(sizes) > SHOWN_TABLES or any(s["table_count"] > len(s["tables"]) for s in servers):
        yield "only the largest tables of each server are shown"


def _table_server(server: TableServerStatus) -> Row:
    who = server["address"], server["host"], server["pid"]
    memory = f"{format_bytes(server['used'])} of {format_bytes(server['memory'])}"
    rows = server["counters"]["rows_fetched"], server["counters"]["rows_updated"]
    return *who, server["table_count"], memory, *rows, f"{server['age']:.1f}"


def _describe_jobs(status: JobStatus) -> Iterator[str]:
    """Yield the only job with its members, or the list of jobs if there are several."""
    members, servers = status["members"], status["servers"]
    if status["jobs"] is not None and len(status["jobs"]) > 1:
        yield from format_jobs(status["jobs"])
        yield ""
        yield "--job NAME shows the members of a job"
        yield from _describe_journal(status)
        return
    if status["failover"]:
        yield f"failover in progress: {status['failover']}"
        if not status["job"]:
            return
    yield f"job      {status['job'] or 'none'}"
    if status["script"]:
        yield f"script   {status['script']}"
    if status["user"]:
        yield f"user     {status['user']}"
    if status["started"] is not None:
        yield f"started  {_format_time(status['started'])}"
    present = sum(member["state"] not in GONE for member in members)
    here = f"{format_count(present, status['workers'])} workers"
    if status["job"] or status["jobs"] is None:  # an idle multi-job service has a pool instead
        yield f"members  {here}, {format_count(len(servers), status['servers_expected'])} servers"
    if status["missing"] and not status["failover"]:  # a restart needs only the survivors
        yield f"waiting  {status['missing'].replace(' and for ', ' and ')}"
    if status["failure"]:
        yield f"failed   {status['failure']}"
    yield from _describe_journal(status)
    if status["turned_away"]:
        yield (
            f"refused  {status['turned_away']} connections without the right keys, or that ended "
            "before showing a key: see the log"
        )
    if status["tensors"]:
        yield (
            f"plan     version {status['epoch']}, {status['tensors']} tensors, "
            f"{format_bytes(status['bytes'])}, slices of {format_bytes(status['slice_bytes'])}"
        )
    if shards := status["shards"]:
        plain, sent = shards["plain"], shards["sent"]
        yield (
            f"shards   {format_bytes(plain)} took {format_bytes(sent)} on the network "
            f"({sent / max(plain, 1):.0%}); the gather caches hold {format_bytes(shards['cache'])}"
        )
        yield (
            f"waited   {shards['wait_seconds']:,.1f} s for shards, of which the host worked on "
            f"them for {shards['host_seconds']:,.1f} s"
        )
    if found := status["bottleneck"]:
        yield f"limit    {found['kind']}: {found['text']}"
    for label, text in describe_slow_link(status):
        yield f"{label:8} {text}"
    if members and (chosen := members[0]["counters"]["compression"]):
        yield f"auto     compression {chosen}"
    for tag, ranks in status["gathers"].items():
        yield f"gather   {tag} waits for ranks {', '.join(map(str, ranks))}"
    for text in describe_waits(status):
        yield f"stalled  {text}"
    yield from _describe_nodes(members)
    if members:
        yield ""
        yield from _member_columns(
            (
                "worker",
                "host",
                "pid",
                "state",
                "step",
                "plan",
                "idle s",
                "heard s",
                "links",
                "uplink",
            ),
            members,
            _worker,
        )
        for member in members:
            yield from _staleness(member)
    if status["relays"]:
        yield ""
        yield from _member_columns(
            ("relay", "host", "pid", "state", "for ranks", "plan", "heard s", "links", "uplink"),
            status["relays"],
            _relay,
        )
    if servers:
        yield ""
        yield from _member_columns(
            ("server", "host", "pid", "state", "address", "weight", "plan", "heard s"),
            servers,
            _server,
        )
    if len(shares := status["shares"]["machines"]) > 1:
        yield ""
        yield from _member_columns(("machine", "share", "rate", "reason"), shares, format_share_row)


def describe_waits(status: JobStatus) -> list[str]:
    """Return a sentence for each wait, or for the last one of a job whose ranks are exiting."""
    if status["hang"] and not status["waits"]:
        return [status["hang"]]
    return [f"{wait['text']}; {wait['what']}" for wait in status["waits"]]


def _member_columns[Entry: Mapping[str, Any]](
    head: Sequence[str], members: Sequence[Entry], describe_member: Callable[[Entry], Row]
) -> Iterator[str]:
    """Yield a table of members or machines, whose last column is their site if any has one."""
    rows = [describe_member(member) for member in members]
    if any(member["site"] for member in members):
        head = (*head, "site")
        rows = [(*row, each["site"] or "-") for row, each in zip(rows, members, strict=True)]
    yield from columns(head, rows)


def _describe_nodes(members: Sequence[MemberStatus]) -> Iterator[str]:
    """Yield a table of the job's nodes, if its workers have called ``init_node_group``."""
    size = max((member["counters"]["node"] for member in members), default=0)
    if not size:
        return
    nodes: dict[int, list[MemberStatus]] = {}
    for member in members:
        nodes.setdefault(member["rank"] // size, []).append(member)
    yield ""
    yield from columns(
        ("node", "host", "ranks", "state", "step"),
        [
            (
                number,
                workers[0]["host"],
                format_ranges(worker["rank"] for worker in workers),
                ", ".join(dict.fromkeys(map(_state, workers))),
                min(worker["step"] for worker in workers),
            )
            for number, workers in sorted(nodes.items())
        ],
    )


def format_jobs(jobs: Sequence[JobRow]) -> Iterator[str]:
    """Yield the lines of a table with one row per job."""
    yield from columns(
        ("job", "state", "workers", "servers", "step", "tensors", "size", *_ORIGIN, "about"),
        [
            (
                job["job"],
                job["state"],
                format_count(job["workers_present"], job["workers_expected"]),
                format_count(job["servers"], job["servers_expected"]),
                job["step"],
                job["tensors"],
                format_bytes(job["bytes"]),
                *_format_origin(job),
                job["about"] or "-",
            )
            for job in jobs
        ],
    )


def format_finished(jobs: Sequence[JobRow]) -> Iterator[str]:
    """Yield the lines of a table with one row per finished job."""
    yield from columns(
        ("finished job", "outcome", "ended", "workers", "step", *_ORIGIN, "about"),
        [
            (
                job["job"],
                job["state"],
                _format_time(job["ended"]),
                job["workers"],
                job["step"],
                *_format_origin(job),
                job["about"] or "-",
            )
            for job in jobs
        ],
    )


def _format_origin(job: JobRow) -> Row:
    return job["script"] or "-", job["user"] or "-", _format_time(job["started"])


def _format_time(unix: float | None) -> str:
    return "-" if unix is None else time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(unix))


def _worker(member: MemberStatus) -> Row:
    who = member["rank"], member["host"], member["pid"], _state(member)
    times = f"{member['idle']:.1f}", f"{member['age']:.1f}"
    return *who, member["step"], member["epoch"], *times, *_link(member)


def _staleness(member: MemberStatus) -> Iterator[str]:
    """Yield a line with the staleness histogram of an asynchronous worker, if it reports one.

    The buckets are 0 steps, 1, up to 2, up to 4, up to 8 and so on.
    """
    counts = member["counters"]["missing_steps"]
    if not counts:
        return
    total = sum(counts)
    parts = [
        f"{'up to ' if kind > 2 else ''}{1 << kind >> 1} in {100 * count / total:.0f}%"
        for kind, count in enumerate(counts)
        if count
    ]
    yield f"worker {member['rank']} staleness in steps: {', '.join(parts)}"


def _relay(relay: MemberStatus) -> Row:
    state = "standing by" if relay["stands_by"] else _state(relay)
    who = relay["index"], relay["host"], relay["pid"], state
    ranks = format_ranges(relay["ranks"]) or "-"
    return *who, ranks, relay["epoch"], f"{relay['age']:.1f}", *_link(relay)


def _link(member: MemberStatus) -> tuple[str, str]:
    """Format a member's transports to the servers and its measured uplink bandwidth."""
    count = Counter(member["counters"]["links"])
    links = ", ".join(f"{way} x {count[way]}" for way in sorted(count))
    rate = member["counters"]["numbers"].get("uplink")
    return links or "-", f"{format_bytes(rate)}/s" if rate else "-"


def _state(member: MemberStatus) -> str:
    """Return a member's state, which is "busy" if it is alive but sends no heartbeats."""
    return "busy" if member["busy"] else str(member["state"])


def _server(server: MemberStatus) -> Row:
    address = server["address"].removeprefix("tcp://")
    weight = "-" if server["weight"] is None else f"{server['weight']:g}"
    who = server["index"], server["host"], server["pid"], _state(server)
    return *who, address, weight, server["epoch"], f"{server['age']:.1f}"


def columns(head: Sequence[str], rows: Sequence[Row]) -> Iterator[str]:
    """Yield the lines of a table with aligned columns."""
    cells = [list(map(str, row)) for row in (head, *rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    for row in cells:
        yield "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()

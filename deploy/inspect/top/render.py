"""Renders the display of ``gradsum top`` for any terminal size. No I/O."""

from __future__ import annotations

import statistics
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from gradsum.deploy.inspect.shares import describe_slow_link, describe_slow_machines
from gradsum.deploy.inspect.status import describe_waits, summarize_pool
from gradsum.deploy.inspect.top.member_status import daemons, jobs, notes, pool, table_servers
from gradsum.deploy.terminal_text import Line, Span, columns, format_count, pad, printable
from gradsum.scheduler.coordinator.status.job_status import (
    GONE,
    JobRow,
    JobStatus,
    MemberStatus,
    ServiceStatus,
)

BARS: Final = "▁▂▃▄▅▆▇█"
PLAIN_BARS: Final = "_.-=+*%#"  # for terminals without Unicode

WAITS: Final = 3
"""Maximum number of waits to list."""

HINT_LINES: Final = 3
"""Maximum number of lines of a hint, or of a wait."""

STUCK: Final = 5.0
"""Seconds without a completed step before a stall is shown; raised if steps are slow."""

UNLIMITED: Final = 1 << 30


class Column(NamedTuple):
    """A table column of ``gradsum top``.

    Attributes:
        min_width: the minimum terminal width at which it is shown.
        right: whether it is right-aligned.
        hide_if_empty: whether to hide it if no row has a value.
    """

    title: str
    cell: Callable[[Any], str]
    min_width: int = 0
    right: bool = True
    hide_if_empty: bool = False


class Viewport(NamedTuple):
    """The terminal size and other display state of ``gradsum top``.

    Attributes:
        lost: the message to show while the coordinator is unreachable.
        corner: candidate strings for the top right corner; the first that fits is used.
    """

    width: int
    height: int = UNLIMITED
    bars: str = BARS
    lost: str = ""
    corner: Sequence[str] = ()


def render(status: JobStatus, frame: Viewport) -> list[Line]:
    """Render the job summary, waits, workers and servers, truncating tables to fit the terminal."""
    head = [*_head(status, frame), *_slow(status, frame.width), *_waits(status, frame.width)]
    workers = notes(status)
    services = daemons(status)
    room = max(frame.height - len(head) - 4, 0)  # two blank lines and two lines of titles
    hosts, spare = table_servers(status), 0
    if hosts:
        room = max(room - 2, 0)
        spare = min(len(hosts), max(room // 4, room - len(workers) - len(services)))
        room -= spare
    few = min(len(services), max(room // 4, room - len(workers)))
    lines = list(head)
    if workers:
        lines += [(), *_table(WORKER, workers, frame.width, room - few, "workers")]
    if services:
        lines += [(), *_table(SERVER, services, frame.width, few, "servers")]
    if hosts:
        lines += [(), *_table(TABLE_SERVER, hosts, frame.width, spare, "table servers")]
    if service := status["service"]:
        lines += _service(service, frame.width, frame.height - len(lines), alone=not status["job"])
    if frame.lost:  # the rest may be out of date
        lines[len(head) :] = [_faded(line) for line in lines[len(head) :]]
    return lines[: frame.height]


def _service(service: ServiceStatus, width: int, room: int, *, alone: bool) -> Iterator[Line]:
    """Yield the pool and the jobs in at most ``room`` lines. ``alone`` means no job is shown."""
    servers = list(pool(service)) if service["multi_job"] else []
    listed = list(jobs(service)) if service["multi_job"] or alone else []
    room -= 2 * (bool(servers) + bool(listed))  # a blank line and titles for each table
    if room < bool(servers) + bool(listed):
        return
    few = min(len(servers), max(room // 2, room - len(listed), 1))
    if listed:
        yield from ((), *_table(JOB, listed, width, room - few, "jobs"))
    if servers:
        yield from ((), *_table(POOL, servers, width, few, "servers"))


def _faded(line: Line) -> Line:
    return tuple(span._replace(style="dim") for span in line)


def _head(status: JobStatus, frame: Viewport) -> Iterator[Line]:
    here = sum(worker["state"] not in GONE for worker in status["members"])
    members = (
        f"{format_count(here, status['workers'])} workers, "
        f"{format_count(len(status['servers']), status['servers_expected'])} servers"
    )
    first = "no job"
    service = status["service"]
    if status["job"]:
        first = f"job {printable(status['job'])}, {status['state']}"
    elif service is not None and service["multi_job"]:
        first = f"{len(service['running'])} jobs" if service["running"] else first
        members = summarize_pool(service["pool_counts"])
    room = frame.width - columns(first) - len(members) - 4
    corner = next((text for text in frame.corner if len(text) <= room), "")
    yield Span(first, "bold"), Span(f"  {members}  "), Span(corner.rjust(room), "dim")
    since = "" if status["started"] is None else f"started {_moment(status['started'])}"
    if origin := ", ".join(filter(None, [status["script"], status["user"], since])):
        yield (Span(printable(origin), "dim"),)
    if frame.lost:
        yield (Span(printable(frame.lost), "red"),)
    if status["failure"]:
        yield (Span(f"failed: {printable(status['failure'])}", "red"),)
    if status["missing"]:
        yield (Span(f"waiting for {printable(status['missing'])}", "yellow"),)
    yield from _progress(status, frame)
    if found := status["bottleneck"]:
        yield (Span(printable(f"limit: {found['kind']}; {found['text']}")),)


def _progress(status: JobStatus, frame: Viewport) -> Iterator[Line]:
    """Yield the step, the step times and the job's rates."""
    rates = status["rates"]
    if status["step"] is not None:
        text = f"step {status['step']:,}"
        if rates["step_seconds"] is not None:
            text += f"  {duration(rates['step_seconds'])} a step  "
        bars = sparkline(status["step_times"], frame.width - len(text), frame.bars)
        yield Span(text), Span(bars, "green")
        if status["stuck"] > max(STUCK, 3 * (rates["step_seconds"] or 0.0)) and status["step"]:
            yield (Span(f"no step for {duration(status['stuck'])}", "yellow"),)
    network = rates["network"]
    shards = rates["shards"]
    if network is not None and (network["gradients"] or network["sums"]):
        shown = {name: f"{rate(value)}/s" for name, value in network.items()}
        pushes = f"{shown['gradients']} of gradients in {shown['gradients_condensed']}"
        sums = f"{shown['sums']} of sums in {shown['sums_condensed']}"
        yield (Span(f"{'network' if shards is None else 'all-reduces'}: {pushes}, {sums}"),)
    if shards is not None:
        sent = f"{rate(shards['plain_per_second'])}/s in {rate(shards['sent_per_second'])}/s"
        waits = f"workers wait for them {share(shards['waiting'])} of the time"
        yield (Span(f"shards: {sent}, {rate(shards['cache'])} cached; {waits}"),)


def _slow(status: JobStatus, width: int) -> Iterator[Line]:
    """Yield the slow link, the remedy, and the shares of slow machines."""
    for label, text in describe_slow_link(status):
        yield from _wrap(f"{label}: {text}", width, "yellow" if label == "hint" else "")
    for text in describe_slow_machines(status):
        yield (Span(printable(text)),)


def _waits(status: JobStatus, width: int) -> Iterator[Line]:
    """Yield the job's waits. In an overview, yield those that hold up any job."""
    texts = describe_waits(status)
    if not status["job"] and status["service"] is not None:
        running = status["service"]["running"]
        texts += [f"job {job['job']}: {job['hang']}" for job in running if job["hang"]]
    for text in texts[:WAITS]:
        yield from _wrap(text, width, "yellow")
    if len(texts) > WAITS:
        yield (Span(f"and {len(texts) - WAITS} more waits", "yellow"),)


def _wrap(text: str, width: int, style: str) -> Iterator[Line]:
    for part in textwrap.wrap(printable(text), max(width, 1), break_on_hyphens=False)[:HINT_LINES]:
        yield (Span(part, style),)


def sparkline(values: Sequence[float], width: int, bars: str = BARS) -> str:
    """Render the latest values as bars, with the median at half height and twice that at full
    height."""
    shown = list(values)[-width:] if width > 0 else []
    middle = statistics.median(shown) if shown else 0.0
    if middle <= 0:
        return ""
    top = len(bars) - 1
    return "".join(bars[min(round(value / middle * top / 2), top)] for value in shown)


def _table(
    layout: Sequence[Column], rows: Sequence[Any], width: int, room: int, what: str
) -> Iterator[Line]:
    """Yield a table whose last column, the status label, takes the remaining width.

    If there are more than ``room`` rows, the last line counts those omitted.
    """
    shown = rows if len(rows) <= room else rows[: max(room - 1, 0)]
    used = [
        column
        for column in layout
        if width >= column.min_width
        and not (column.hide_if_empty and all(column.cell(row) == "-" for row in shown))
    ]
    cells = [[column.cell(row) for column in used] for row in shown]
    titles = [column.title for column in used]
    sizes = [max(map(columns, texts)) for texts in zip(titles, *cells, strict=True)]
    yield (Span(f"{_row(titles[:-1], used, sizes)}  {titles[-1]}", "dim"),)
    for row, texts in zip(shown, cells, strict=True):
        yield Span(_row(texts[:-1], used, sizes) + "  "), Span(texts[-1], row[-1].style)
    if len(shown) < len(rows):
        yield (Span(f"and {len(rows) - len(shown)} more {what}", "dim"),)


def _row(texts: Iterable[str], used: Sequence[Column], sizes: Sequence[int]) -> str:
    parts = zip(texts, used, sizes, strict=False)
    return "  ".join(pad(text, size, right=column.right) for text, column, size in parts)


def duration(seconds: float | None) -> str:
    """Format a duration, such as ``82.1 ms``, ``1.24 s`` or ``12 min``."""
    if seconds is None:
        return "-"
    if seconds < 0.9995:
        return f"{_digits(seconds * 1e3)} ms"
    if seconds < 600:
        return f"{_digits(seconds)} s"
    return f"{seconds / 60:.0f} min"


def rate(value: float | None) -> str:
    """Format bytes per second with three digits and a binary unit, such as ``12.1M``."""
    if value is None:
        return "-"
    for unit in ("", "K", "M", "G"):
        if value < 999.5:
            return f"{_digits(value)}{unit}"
        value /= 1024
    return f"{_digits(value)}T"


def _count(value: float | None) -> str:
    """Format a number of rows, such as ``12,500``."""
    return "-" if value is None else f"{value:,.0f}"


def _digits(value: float) -> str:
    """Format a number with three digits, which keeps column widths stable."""
    decimals = 2 if value < 9.995 else 1 if value < 99.95 else 0
    return f"{value:.{decimals}f}" if value else "0"


def share(value: float | None) -> str:
    """Format a fraction as a percentage, or None as "-"."""
    return "-" if value is None else f"{min(value, 1.0):.0%}"


def _moment(unix: float | None) -> str:
    """Format a time in the local time zone, such as ``Dec 25 13:55``."""
    return "-" if unix is None else time.strftime("%b %d %H:%M", time.localtime(unix))


def _name(text: str, most: int) -> str:
    return printable(text)[:most] or "-"


def _host(member: Mapping[str, Any]) -> str:
    return _name(member["host"], 24)


def _limit(job: JobRow) -> str:
    return "-" if job["bottleneck"] is None else printable(job["bottleneck"]["kind"])


def _rate_of(entry: Mapping[str, Any], name: str) -> str:
    return rate(entry["rates"].get(name))


def _shard_rate(worker: MemberStatus) -> str:
    shards = worker["rates"]["shards"]
    return rate(None if shards is None else shards["sent_per_second"])


WORKER: Final = (
    Column("RANK", lambda row: str(row[0]["rank"])),
    Column("HOST", lambda row: _host(row[0]), 50, right=False),
    Column("SITE", lambda row: _name(row[0]["site"], 16), 80, right=False, hide_if_empty=True),
    Column("PID", lambda row: str(row[0]["pid"]), 100),
    Column("STEP", lambda row: str(row[0]["step"]), 30),
    Column("STEP TIME", lambda row: duration(row[0]["rates"]["step_seconds"]), 40),
    Column("WAITS", lambda row: share(row[0]["rates"]["waiting"]), 60, hide_if_empty=True),
    Column("SHARDS/s", lambda row: _shard_rate(row[0]), 80, hide_if_empty=True),
    Column("PUSH/s", lambda row: _rate_of(row[0], "pushed"), 70),
    Column("PULL/s", lambda row: _rate_of(row[0], "pulled"), 70),
    Column("LAST CALL", lambda row: duration(row[0]["idle"]), 100),
    Column("STATE", lambda row: row[1].text, right=False),
)

SERVER: Final = (
    Column("SERVER", lambda row: f"{'relay ' if row[0] == 'relay' else ''}{row[1]['index']}"),
    Column("HOST", lambda row: _host(row[1]), 50, right=False),
    Column("SITE", lambda row: _name(row[1]["site"], 16), 70, right=False, hide_if_empty=True),
    Column("PID", lambda row: str(row[1]["pid"]), 100),
    Column("IN/s", lambda row: _rate_of(row[1], "bytes_in"), 30),
    Column("OUT/s", lambda row: _rate_of(row[1], "bytes_out"), 30),
    Column("CPU", lambda row: share(row[1]["counters"]["numbers"].get("load")), 60),
    Column("STATE", lambda row: row[2].text, right=False),
)

JOB: Final = (
    Column("JOB", lambda row: _name(row[0]["job"], 32), right=False),
    Column("SCRIPT", lambda row: _name(row[0]["script"][-20:], 20), 80, False, hide_if_empty=True),
    Column("USER", lambda row: _name(row[0]["user"], 12), 80, right=False, hide_if_empty=True),
    Column("WORKERS", lambda row: str(row[0]["workers_present"]), 50),
    Column("STEP", lambda row: str(row[0]["step"]), 40),
    Column("LIMIT", lambda row: _limit(row[0]), 60, right=False),
    Column("STARTED", lambda row: _moment(row[0]["started"]), 100, hide_if_empty=True),
    Column("ENDED", lambda row: _moment(row[0]["ended"]), 70, hide_if_empty=True),
    Column("STATE", lambda row: row[1].text, right=False),
)

POOL: Final = (
    Column("POOL", lambda row: _name(row[0]["address"].removeprefix("tcp://"), 32), right=False),
    Column("HOST", lambda row: _host(row[0]), 60, right=False),
    Column("JOBS", lambda row: str(row[0]["jobs"]), 40),
    Column("STATE", lambda row: row[1].text, right=False),
)

TABLE_SERVER: Final = (
    Column("TABLE SERVER", lambda row: _name(row[0]["address"], 32), right=False),
    Column("HOST", lambda row: _host(row[0]), 110, right=False),
    Column("PID", lambda row: str(row[0]["pid"]), 130),
    Column("TABLES", lambda row: str(row[0]["table_count"]), 80),
    Column("MEMORY", lambda row: f"{rate(row[0]['used'])}/{rate(row[0]['memory'])}", 45),
    Column("FETCHED/s", lambda row: _count(row[0]["rates"].get("rows_fetched")), 60),
    Column("UPDATED/s", lambda row: _count(row[0]["rates"].get("rows_updated")), 70),
    Column("IN/s", lambda row: _rate_of(row[0], "bytes_received"), 95),
    Column("OUT/s", lambda row: _rate_of(row[0], "bytes_sent"), 95),
    Column("STATE", lambda row: row[1].text, right=False),
)

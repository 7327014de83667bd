"""Renders the display of ``gradsum top`` for any terminal size. No I/O."""

from __future__ import annotations

import statistics
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict
from typing import Any, Final, NamedTuple

from gradsum.deploy.commands.shares import describe_slow_machines
from gradsum.deploy.commands.status import summarize_pool
from gradsum.deploy.terminal_text import Line, Span, columns, format_count, pad, printable
from gradsum.deploy.top.member_status import daemons, jobs, notes, pool, table_servers
from gradsum.deploy.top.view import (
    ServerView,
    ServiceView,
    TableServerView,
    View,
    WaitView,
    WorkerView,
)
from gradsum.ranges import named

BARS: Final = "▁▂▃▄▅▆▇█"
PLAIN_BARS: Final = "_.-=+*%#"  # for terminals without Unicode

WAITS: Final = 3
"""Maximum number of waits to list."""

HINT_LINES: Final = 3
"""Maximum number of lines of a hint."""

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


def render(view: View, steps: Sequence[float], frame: Viewport) -> list[Line]:
    """Render the job summary, waits, workers and servers, truncating tables to fit the terminal."""
    head = [*_head(view, steps, frame), *_slow(view, frame.width), *_waits(view.waits)]
    services = daemons(view)
    room = max(frame.height - len(head) - 4, 0)  # two blank lines and two lines of titles
    hosts, spare = table_servers(view), 0
    if hosts:
        room = max(room - 2, 0)
        spare = min(len(hosts), max(room // 4, room - len(view.workers) - len(services)))
        room -= spare
    few = min(len(services), max(room // 4, room - len(view.workers)))
    lines = list(head)
    if view.workers:
        lines += [(), *_table(WORKER, notes(view), frame.width, room - few, "workers")]
    if services:
        lines += [(), *_table(SERVER, services, frame.width, few, "servers")]
    if hosts:
        lines += [(), *_table(TABLE_SERVER, hosts, frame.width, spare, "table servers")]
    if view.service is not None:
        lines += _service(view.service, frame.width, frame.height - len(lines), alone=not view.job)
    if frame.lost:  # the rest may be out of date
        lines[len(head) :] = [_faded(line) for line in lines[len(head) :]]
    return lines[: frame.height]


def _service(service: ServiceView, width: int, room: int, *, alone: bool) -> Iterator[Line]:
    """Yield the pool and the jobs in at most ``room`` lines. ``alone`` means no job is shown."""
    servers = pool(service) if service.multi_job else []
    listed = jobs(service) if service.multi_job or alone else []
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


def _head(view: View, steps: Sequence[float], frame: Viewport) -> Iterator[Line]:
    job = f"job {printable(view.job)}" if view.job else "no job"
    here = sum(worker.state not in ("left", "lost") for worker in view.workers)
    members = (
        f"{format_count(here, view.workers_expected)} workers, "
        f"{format_count(len(view.servers), view.servers_expected)} servers"
    )
    first = f"{job}, {view.state}" if view.job else job
    if not view.job and view.service is not None and view.service.multi_job:
        count = len(view.service.running)
        first = f"{count} jobs" if count else job
        members = summarize_pool(view.service.pool_counts)
    room = frame.width - columns(first) - len(members) - 4
    corner = next((text for text in frame.corner if len(text) <= room), "")
    yield Span(first, "bold"), Span(f"  {members}  "), Span(corner.rjust(room), "dim")
    if frame.lost:
        yield (Span(printable(frame.lost), "red"),)
    if view.failure:
        yield (Span(f"failed: {printable(view.failure)}", "red"),)
    if view.missing:
        yield (Span(f"waiting for {printable(view.missing)}", "yellow"),)
    if view.step is not None:
        text = f"step {view.step:,}"
        if view.step_seconds is not None:
            text += f"  {duration(view.step_seconds)} a step  "
        yield Span(text), Span(sparkline(steps, frame.width - len(text), frame.bars), "green")
        if view.stuck > max(STUCK, 3 * (view.step_seconds or 0.0)) and view.step:
            yield (Span(f"no step for {duration(view.stuck)}", "yellow"),)
    if (network := view.network) is not None and (network.gradients or network.sums):
        pushes = f"{rate(network.gradients)}/s of gradients in {rate(network.gradients_condensed)}"
        sums = f"{rate(network.sums)}/s of sums in {rate(network.sums_condensed)}"
        label = "network" if view.shards is None else "all-reduces"
        yield (Span(f"{label}: {pushes}/s, {sums}/s"),)
    if (shards := view.shards) is not None:
        sent = f"{rate(shards.plain_per_second)}/s in {rate(shards.sent_per_second)}/s"
        waits = f"workers wait for them {share(shards.waiting)} of the time"
        yield (Span(f"shards: {sent}, {rate(shards.cache)} cached; {waits}"),)
    if view.bottleneck is not None:
        yield (Span(printable(f"limit: {view.bottleneck.kind}; {view.bottleneck.text}")),)


def _slow(view: View, width: int) -> Iterator[Line]:
    """Yield the slow link, the remedy, and the shares of slow machines."""
    if (link := view.slow_link) is not None:
        if view.bottleneck is None or link.text not in view.bottleneck.text:
            yield (Span(printable(f"slow: {link.text}")),)
        hint = printable(f"hint: {link.hint}") if link.hint else ""
        for text in textwrap.wrap(hint, max(width, 1), break_on_hyphens=False)[:HINT_LINES]:
            yield (Span(text, "yellow"),)
    for text in describe_slow_machines([asdict(each) for each in view.shares]):
        yield (Span(printable(text)),)


def _waits(waits: Sequence[WaitView]) -> Iterator[Line]:
    for wait in waits[:WAITS]:
        whom = named("rank", wait.missing) if wait.missing else "others"
        verb = "waits" if len(wait.ranks) == 1 else "wait"
        since = "" if wait.seconds is None else f"{duration(wait.seconds)}, "
        text = f"{named('rank', wait.ranks)} {verb} for {whom}: {since}{printable(wait.what)}"
        yield (Span(text, "yellow"),)
    if len(waits) > WAITS:
        yield (Span(f"and {len(waits) - WAITS} more waits", "yellow"),)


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


def _host(member: WorkerView | ServerView | TableServerView) -> str:
    return printable(member.host)[:24]


def _site(member: WorkerView | ServerView) -> str:
    return printable(member.site)[:16] if member.site else "-"


WORKER: Final = (
    Column("RANK", lambda row: str(row[0].rank)),
    Column("HOST", lambda row: _host(row[0]), 50, right=False),
    Column("SITE", lambda row: _site(row[0]), 80, right=False, hide_if_empty=True),
    Column("PID", lambda row: str(row[0].pid), 100),
    Column("STEP", lambda row: str(row[0].step), 30),
    Column("STEP TIME", lambda row: duration(row[0].step_seconds), 40),
    Column("WAITS", lambda row: share(row[0].waiting), 60, hide_if_empty=True),
    Column(
        "SHARDS/s",
        lambda row: rate(row[0].shards and row[0].shards.sent_per_second),
        80,
        hide_if_empty=True,
    ),
    Column("PUSH/s", lambda row: rate(row[0].pushed_per_second), 70),
    Column("PULL/s", lambda row: rate(row[0].pulled_per_second), 70),
    Column("LAST CALL", lambda row: duration(row[0].called), 100),
    Column("STATE", lambda row: row[1].text, right=False),
)

SERVER: Final = (
    Column("SERVER", lambda row: f"{'relay ' if row[0] == 'relay' else ''}{row[1].index}"),
    Column("HOST", lambda row: _host(row[1]), 50, right=False),
    Column("SITE", lambda row: _site(row[1]), 70, right=False, hide_if_empty=True),
    Column("PID", lambda row: str(row[1].pid), 100),
    Column("IN/s", lambda row: rate(row[1].received_per_second), 30),
    Column("OUT/s", lambda row: rate(row[1].sent_per_second), 30),
    Column("CPU", lambda row: share(row[1].load), 60),
    Column("STATE", lambda row: row[2].text, right=False),
)

JOB: Final = (
    Column("JOB", lambda row: printable(row[0].job)[:32], right=False),
    Column("WORKERS", lambda row: str(row[0].workers_present), 50),
    Column("STEP", lambda row: str(row[0].step), 40),
    Column(
        "LIMIT",
        lambda row: printable(row[0].bottleneck.kind) if row[0].bottleneck else "-",
        60,
        right=False,
    ),
    Column("ENDED", lambda row: _moment(row[0].ended), 70, hide_if_empty=True),
    Column("STATE", lambda row: row[1].text, right=False),
)

POOL: Final = (
    Column("POOL", lambda row: printable(row[0].address.removeprefix("tcp://"))[:32], right=False),
    Column("HOST", lambda row: printable(row[0].host)[:24], 60, right=False),
    Column("JOBS", lambda row: str(row[0].jobs), 40),
    Column("STATE", lambda row: row[1].text, right=False),
)

TABLE_SERVER: Final = (
    Column("TABLE SERVER", lambda row: printable(row[0].address)[:32], right=False),
    Column("HOST", lambda row: _host(row[0]), 110, right=False),
    Column("PID", lambda row: str(row[0].pid), 130),
    Column("TABLES", lambda row: str(row[0].tables), 80),
    Column("MEMORY", lambda row: f"{rate(row[0].used)}/{rate(row[0].memory)}", 45),
    Column("FETCHED/s", lambda row: _count(row[0].rows_fetched_per_second), 60),
    Column("UPDATED/s", lambda row: _count(row[0].rows_updated_per_second), 70),
    Column("IN/s", lambda row: rate(row[0].received_per_second), 95),
    Column("OUT/s", lambda row: rate(row[0].sent_per_second), 95),
    Column("STATE", lambda row: row[1].text, right=False),
)

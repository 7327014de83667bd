"""The coordinator's directory of table servers, without I/O: ``step(event, now) -> actions``.

- Table servers are one pool for all jobs, and members of none. Nothing is journaled: their next
  reports refill the directory of a restarted coordinator.
- A server is identified by its ID, so it keeps its entry when it reports on a new connection.
- The number of servers and the size of each entry are limited, so that replies fit a control
  message.
"""

from __future__ import annotations

import heapq
from typing import Any, Final, NamedTuple

from gradsum.errors import ConfigError
from gradsum.proto.address import parse_address
from gradsum.proto.control import (
    ListTableServers,
    Refusal,
    TableServerNoted,
    TableServerReport,
    TableServers,
)
from gradsum.proto.releases import UNKNOWN, read_table_server_release
from gradsum.scheduler.coordinator.members.admission import refuse_protocol
from gradsum.scheduler.coordinator.members.events import (
    Action,
    Disconnected,
    Event,
    Log,
    Received,
    Send,
    Tick,
)
from gradsum.settings.table import MAX_TABLE_SERVERS

MESSAGES: Final = (TableServerReport, ListTableServers)
"""The messages that the directory handles, and that no job sees."""

COUNTERS: Final = ("rows_fetched", "rows_updated", "bytes_received", "bytes_sent")
MAX_TABLES: Final = 1024  # tables that are kept of one report, the largest first
MAX_TABLE_NAME: Final = 1024  # bytes of "job/table"
MAX_TEXT: Final = {"id": 64, "address": 280, "host": 255}  # bytes of these fields of a report
STATUS_TABLE_BYTES: Final = 64 << 10  # bytes of a status for the tables of all servers
_ROW_BYTES: Final = 12  # upper bound for an encoded table, without its name


class _Entry(NamedTuple):
    peer: bytes
    report: TableServerReport  # with the tables that are kept, the largest first
    table_count: int
    heard: float
    release: str


class TableDirectory:
    """The table servers that have reported within the last ``lease`` seconds."""

    def __init__(self, lease: float) -> None:
        self._lease = lease
        self._entries: dict[str, _Entry] = {}

    def next_deadline(self) -> float | None:
        """Return the time at which the first lease expires, or None without table servers."""
        return min((entry.heard + self._lease for entry in self._entries.values()), default=None)

    def step(self, event: Event, now: float) -> list[Action]:
        """Process one event and return the resulting actions in order."""
        entries = self._entries.values()
        match event:
            case Received(peer, TableServerReport() as report):
                return self._on_report(peer, report, now)
            case Received(peer, ListTableServers(req)):
                brief = tuple(entry.report._replace(tables={}, counters={}) for entry in entries)
                return [Send(peer, TableServers(req, brief))]
            case Disconnected(peer):
                closed = [entry for entry in entries if entry.peer == peer]
                return self._remove(closed, "its connection was closed")
            case Tick():
                silent = [entry for entry in entries if now >= entry.heard + self._lease]
                return self._remove(silent, f"it sent no report for {self._lease:g} s")
        return []

    def status(self, now: float, *, complete: bool = False) -> list[dict[str, Any]]:
        """Return a JSON-serializable entry for each server, in the order of registration.

        Unless ``complete`` is set, only the largest tables that fit a status reply are listed.
        An entry has ``release`` if the server has stated it.
        """
        budget = STATUS_TABLE_BYTES // max(1, len(self._entries))
        return [
            entry.report._asdict()
            | {
                "tables": entry.report.tables if complete else _first(entry.report.tables, budget),
                "table_count": entry.table_count,
                "age": round(now - entry.heard, 3),
            }
            | ({} if entry.release == UNKNOWN else {"release": entry.release})
            for entry in self._entries.values()
        ]

    def _on_report(self, peer: bytes, report: TableServerReport, now: float) -> list[Action]:
        if refusal := _refuse_malformed(report):
            return _refuse(peer, report, refusal)
        actions: list[Action] = []
        known = self._entries.get(report.id)
        if known is None or known.peer != peer:  # a connection belongs to one server
            former = [entry for entry in self._entries.values() if entry.peer == peer]
            actions += self._remove(former, "another table server reports on its connection")
        if known is None:
            if len(self._entries) >= MAX_TABLE_SERVERS:
                text = f"the coordinator has the maximum of {MAX_TABLE_SERVERS} table servers"
                return _refuse(peer, report, Refusal(text, "stop another table server first"))
            actions.append(Log("info", f"{_title(report)} has registered"))
        release = read_table_server_release(report.counters)
        self._entries[report.id] = _Entry(peer, _bounded(report), len(report.tables), now, release)
        return [*actions, Send(peer, TableServerNoted(report.id))]

    def _remove(self, entries: list[_Entry], why: str) -> list[Action]:
        actions: list[Action] = []
        for entry in entries:
            del self._entries[entry.report.id]
            text = f"{_title(entry.report)} was removed: {why}"
            if entry.table_count:
                remedy = f"tables that it held: {entry.table_count}; start another table server"
                actions.append(Log("warning", f"{text}; {remedy}"))
            else:
                actions.append(Log("info", text))
        return actions


def _title(report: TableServerReport) -> str:
    return f"table server {report.address} ({report.host}:pid {report.pid})"


def _refuse(peer: bytes, report: TableServerReport, refusal: Refusal) -> list[Action]:
    who = f"table server ({report.host[:200]!r}:pid {report.pid})"
    return [Log("warning", f"{who} refused: {refusal.message}", "refused"), Send(peer, refusal)]


def _refuse_malformed(report: TableServerReport) -> Refusal | None:
    """Return why a report is invalid, or None if it is valid."""
    if refusal := refuse_protocol(report.protocol):
        return refusal
    hint = "check its --bind, --advertise and host name, and that it is of this gradsum release"
    for name, most in MAX_TEXT.items():
        text = getattr(report, name)
        if not text.isprintable() or not 0 < len(text.encode()) <= most:
            wanted = f"printable text of 1 to {most} bytes"
            return Refusal(f"the {name} of a table server must be {wanted}", hint)
    try:
        parse_address(report.address, "the address of a table server")
    except ConfigError as error:
        return Refusal(error.message, hint)
    sizes = report.pid, report.memory, report.used, report.available
    if min(*sizes, *report.tables.values(), *report.counters.values()) < 0:
        return Refusal("the report of a table server has a negative number", hint)
    return None


def _bounded(report: TableServerReport) -> TableServerReport:
    """Return a report with only its largest tables and the known counters."""
    tables = (row for row in report.tables.items() if len(row[0].encode()) <= MAX_TABLE_NAME)
    return report._replace(
        tables=dict(heapq.nlargest(MAX_TABLES, tables, key=lambda row: row[1])),
        counters={name: report.counters.get(name, 0) for name in COUNTERS},
    )


def _first(tables: dict[str, int], budget: int) -> dict[str, int]:
    """Return the first tables whose encoding fits ``budget`` bytes."""
    kept = {}
    for name, size in tables.items():
        budget -= len(name.encode()) + _ROW_BYTES
        if budget < 0:
            break
        kept[name] = size
    return kept

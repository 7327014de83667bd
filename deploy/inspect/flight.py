"""``gradsum doctor --flight``: finds the ranks that others waited for, from flight records.

It prints the answer first, then the last events of all processes. The exit code is 1 if a rank is
missing or the job has failed, 0 if no process waits, and 2 for a directory without records.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from gradsum.deploy.inspect.flight_records import FlightRecord, aligned, gather, newest_job
from gradsum.deploy.inspect.stall_analysis import StallAnalysis, Straggler, describe_straggler
from gradsum.deploy.inspect.status import columns
from gradsum.deploy.progress import Progress
from gradsum.deploy.terminal_text import join_printable, printable
from gradsum.tracing.flight import Event

SHOWN: Final = 40
"""Number of events in the table, the latest ones; ``--json`` prints all."""

MAX_CELL_WIDTH: Final = 100
"""Maximum number of characters in a table cell."""


def run(folder: Path, *, as_json: bool) -> int:
    """Analyze the flight records, print the missing ranks, and return the exit code.

    Raises:
        ConfigError: If the directory has no flight records.
    """
    with Progress(f"reading the flight records in {folder}"):
        found, skipped = gather(folder)
    for path, why in skipped.items():
        print(printable(f"gradsum: skipped {path}: {why}"), file=sys.stderr)
    records = aligned(newest_job(found))
    if not records:
        return 2
    analysis = StallAnalysis(records)
    missing = analysis.missing()
    line = timeline(records)
    if as_json:
        summary = {
            "failure": analysis.failure,
            "missing": [one._asdict() for one in missing],
            "notice": analysis.notice,
            "silent": analysis.silent(),
            "records": [_record(record) for record in records],
            "skipped": {str(path): why for path, why in skipped.items()},
            "events": [{"process": name, **event._asdict()} for name, event in line],
        }
        print(json.dumps(summary, indent=2))
    else:
        print(join_printable(_lines(analysis, missing, records, line[-SHOWN:])))
        if len(found) > len(records):
            print(f"\n{len(found) - len(records)} records of earlier processes were ignored")
    return int(bool(missing or analysis.failure or analysis.notice))


def timeline(records: Sequence[FlightRecord]) -> list[tuple[str, Event]]:
    """Return all events ordered by time, each with the name of its process."""
    every = [(record.name, event) for record in records for event in record.events]
    return sorted(every, key=lambda pair: pair[1].at)


def _record(record: FlightRecord) -> dict[str, Any]:
    head = record.head
    return {
        "process": record.name,
        "host": head.host,
        "pid": head.pid,
        "at": head.at,
        "events": head.events,
        "reason": head.reason,
        "file": str(record.path),
    }


def _lines(
    analysis: StallAnalysis,
    missing: Sequence[Straggler],
    records: Sequence[FlightRecord],
    line: Sequence[tuple[str, Event]],
) -> Iterator[str]:
    if analysis.failure:
        yield f"the job failed: {analysis.failure}"
    for one in missing:
        yield describe_straggler(one)
        yield f"    {one.last}"
    if not missing:
        yield from analysis.describe_ranks()
    yield from analysis.silent()
    if hosts := analysis.list_absent_hosts():
        yield f"no record here is from {_cut(', '.join(hosts))}: copy theirs here to include them"
    end = max(record.head.at for record in records)
    yield ""
    yield from columns(
        ("process", "host", "pid", "s before", "events", "written because"),
        [
            (
                r.name,
                r.head.host,
                r.head.pid,
                f"{end - r.head.at:.3f}",
                r.head.events,
                _cut(r.head.reason),
            )
            for r in records
        ],
    )
    yield ""
    yield from columns(
        ("s before", "process", "event", "tensor", "version", "slice", "with", "text"),
        [
            (
                f"{end - event.at:.6f}",
                name,
                event.kind,
                *map(
                    _shown, (event.tensor, event.version, event.slice, event.peer, _cut(event.text))
                ),
            )
            for name, event in line
        ],
    )


def _cut(text: str) -> str:
    """Return the text as one line of at most MAX_CELL_WIDTH characters."""
    line = " ".join(text.split())
    return line if len(line) <= MAX_CELL_WIDTH else f"{line[:MAX_CELL_WIDTH]}..."


def _shown(value: object) -> str:
    return "" if value is None else str(value)

"""``gradsum trace merge``: merges the timelines of many processes into one, with a common clock.

- Files that cannot be used are named and skipped, and the exit code is 1.
- An arrow is kept only if both of its ends are in the files.
- Times are converted to the clock of the lowest rank.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from gradsum.deploy.inspect.clocks import Offset, bounds, offsets
from gradsum.deploy.inspect.status import columns
from gradsum.deploy.progress import Progress, counted
from gradsum.deploy.terminal_text import join_printable, printable
from gradsum.errors import ConfigError
from gradsum.tracing.trace import FORMAT, document, microseconds, replace

NAME: Final = re.compile(r"(?:worker|relay|server)-\d+-\d+\.json")
ROLES: Final = ("worker", "relay", "server")
MERGED: Final = "timeline.json"
_TEXTS: Final = ("role", "host", "clock")
_NUMBERS: Final = ("number", "pid", "wall_minus_clock", "spans", "dropped")

Event = dict[str, Any]
Ends = dict[str, Event]


@dataclass(frozen=True, slots=True)
class TraceFile:
    """The parsed trace file of one process: its metadata and its Chrome trace events."""

    path: Path
    about: dict[str, Any]
    events: list[Event]

    @property
    def name(self) -> str:
        """The process's name, such as "worker 0"."""
        return f"{self.about['role']} {self.about['number']}"

    @property
    def order(self) -> tuple[int, int, int]:
        """The sort key of the process: workers by rank, then relays, then servers."""
        about = self.about
        index = ROLES.index(about["role"]) if about["role"] in ROLES else len(ROLES)
        return index, about["number"], about["pid"]

    def ends(self, end: str) -> Ends:
        """Return the flow start ("s") or flow finish ("f") events, keyed by flow ID."""
        return {event["id"]: event for event in self.events if event["ph"] == end}


@dataclass(frozen=True, slots=True)
class Arrow:
    """A network frame whose send and receive events were both traced, drawn as a timeline arrow."""

    source: TraceFile
    departure: Event
    target: TraceFile
    arrival: Event


def merge(folder: Path, out: Path | None, *, as_json: bool) -> int:
    """Write the merged timeline and print a summary. Return 1 if a file was skipped, otherwise 0.

    Args:
        folder: the directory with the timelines.
        out: the output file; defaults to timeline.json in that directory.

    Raises:
        ConfigError: If there are no timelines or the output cannot be written.
    """
    sources, skipped = gather(folder)
    for path, why in skipped.items():
        print(printable(f"gradsum: skipped {path}: {why}"), file=sys.stderr)
    if not sources:
        return 1
    out = out or folder / MERGED
    try:
        with Progress(f"writing {out}"):
            arrows, found = pair(sources), clocks(sources)
            replace(out, document({"format": FORMAT}, combined(sources, arrows, found)))
    except OSError as error:
        raise ConfigError(
            f"cannot write {out}: {error.strerror}", hint="choose another file with --out"
        ) from None
    ends = sum(len(source.ends(end)) for source in sources for end in "sf")
    summary = {
        "out": str(out),
        "processes": [_described(source, found[source.about["clock"]]) for source in sources],
        "arrows": len(arrows),
        "ends_without_arrow": ends - 2 * len(arrows),
        "skipped": {str(path): why for path, why in skipped.items()},
    }
    print(json.dumps(summary, indent=2) if as_json else join_printable(_lines(summary)))
    return int(bool(skipped))


def gather(folder: Path) -> tuple[list[TraceFile], dict[Path, str]]:
    """Return the timelines in a directory, and for each file that cannot be used the reason."""
    hint = "pass the directory that was set with --trace or GRADSUM_TRACE when the job ran"
    try:
        paths = sorted(path for path in folder.iterdir() if NAME.fullmatch(path.name))
    except OSError as error:
        raise ConfigError(
            f"cannot read the directory {folder}: {error.strerror}", hint=hint
        ) from None
    if not paths:
        raise ConfigError(f"there are no timelines in {folder}", hint=hint)
    sources: list[TraceFile] = []
    skipped: dict[Path, str] = {}
    for path in counted(paths, len(paths), "reading timeline"):
        try:
            sources.append(read(path))
        except OSError as error:
            skipped[path] = error.strerror or str(error)
        except ValueError as error:
            skipped[path] = str(error)
    return sorted(sources, key=lambda source: source.order), skipped


def read(path: Path) -> TraceFile:
    """Parse a timeline file. Raise ValueError if it is malformed or truncated."""
    try:
        content = json.loads(path.read_text(encoding="utf-8"))
    except ValueError as error:
        raise ValueError(f"not JSON, perhaps truncated: {error}") from None
    about = content.get("otherData") if isinstance(content, dict) else None
    events = content.get("traceEvents") if isinstance(content, dict) else None
    if not isinstance(about, dict) or about.get("format") != FORMAT:
        raise ValueError(f"not a timeline of gradsum, format {FORMAT}")
    texts = all(isinstance(about.get(name), str) for name in _TEXTS)
    numbers = all(type(about.get(name)) in (int, float) for name in _NUMBERS)
    if (
        not texts
        or not numbers
        or not isinstance(events, list)
        or not all(map(_is_valid_event, events))
    ):
        raise ValueError("a timeline with missing or invalid fields")
    return TraceFile(path, about, events)


def _is_valid_event(event: object) -> bool:
    """Return whether an event has all fields that merging needs."""
    if not isinstance(event, dict) or type(event.get("pid")) is not int:
        return False
    if event.get("ph") == "M":
        return isinstance(event.get("args"), dict)
    timed = type(event.get("ts")) in (int, float)
    return timed and (event.get("ph") == "X" or isinstance(event.get("id"), str))


def pair(sources: Sequence[TraceFile]) -> list[Arrow]:
    """Match send and receive events by flow ID, and return the complete pairs in ID order."""
    starts = {name: (s, event) for s in sources for name, event in s.ends("s").items()}
    stops = {name: (s, event) for s in sources for name, event in s.ends("f").items()}
    return [Arrow(*starts[name], *stops[name]) for name in sorted(starts.keys() & stops.keys())]


def clocks(sources: Sequence[TraceFile]) -> dict[str, Offset]:
    """Estimate the offset of each traced process's clock from that of the first trace file."""
    least = bounds(
        (
            arrow.source.about["clock"],
            arrow.departure["ts"] / 1e6,
            arrow.target.about["clock"],
            arrow.arrival["ts"] / 1e6,
        )
        for arrow in pair(sources)
    )
    walls = {source.about["clock"]: source.about["wall_minus_clock"] for source in sources}
    return offsets(sources[0].about["clock"], walls, least)


def combined(
    sources: Sequence[TraceFile], arrows: Sequence[Arrow], found: dict[str, Offset]
) -> Iterator[Event]:
    """Yield all events on the reference clock, starting at 0, with processes and flows
    renumbered."""
    numbers = {arrow.departure["id"]: number for number, arrow in enumerate(arrows, 1)}
    shifts = [microseconds(found[source.about["clock"]].seconds) for source in sources]
    begin = min(
        (
            event["ts"] - shift
            for source, shift in zip(sources, shifts, strict=True)
            for event in source.events
            if "ts" in event
        ),
        default=0.0,
    )
    for pid, (source, shift) in enumerate(zip(sources, shifts, strict=True), 1):
        yield {"ph": "M", "name": "process_sort_index", "pid": pid, "args": {"sort_index": pid}}
        for event in source.events:
            if event["ph"] in ("s", "f") and event["id"] not in numbers:
                continue
            moved = event | {"pid": pid}
            if event.get("name") == "process_name" and event["ph"] == "M":
                moved["args"] = {"name": f"{source.name} on {source.about['host']}"}
            if "ts" in event:
                moved["ts"] = round(event["ts"] - shift - begin, 3)
            if "id" in event:
                moved["id"] = numbers[event["id"]]
            yield moved


def _described(source: TraceFile, offset: Offset) -> dict[str, Any]:
    about = source.about
    return {
        "name": source.name,
        "host": about["host"],
        "pid": about["pid"],
        "spans": about["spans"],
        "dropped": about["dropped"],
        "offset": offset.seconds,
        "error": offset.error,
        "offset_by": offset.by,
    }


def _lines(summary: dict[str, Any]) -> Iterator[str]:
    """Yield the summary as lines of text."""
    yield from columns(
        ("process", "host", "pid", "spans", "dropped", "clock ahead s", "error s", "by"),
        [
            (
                p["name"],
                p["host"],
                p["pid"],
                p["spans"],
                p["dropped"],
                f"{p['offset']:.6f}",
                "-" if p["error"] is None else f"{p['error']:.6f}",
                p["offset_by"],
            )
            for p in summary["processes"]
        ],
    )
    yield ""
    yield f"arrows   {summary['arrows']}, {summary['ends_without_arrow']} ends have no counterpart"
    yield f"written  {summary['out']}: open it at https://ui.perfetto.dev"

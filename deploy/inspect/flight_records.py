"""Reads the flight records of the newest job in a directory, and converts their times to one clock.

Files that cannot be used are skipped, and named. Jobs are distinguished by their members and the
coordinator's ID. Records of earlier jobs and of processes that were replaced are ignored.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from gradsum.deploy.inspect.clocks import bounds, offsets
from gradsum.errors import ConfigError
from gradsum.proto.codec import reader_of
from gradsum.tracing.flight import FORMAT, Event, Head, Round, Seen, Waiting

HINT: Final = (
    "processes write records when they stall or fail, or receive SIGUSR1; see the setting flight"
)

_HEAD: Final[Callable[[Any], Head]] = reader_of(Head)
_EVENT: Final[Callable[[Any], Event]] = reader_of(Event)
_PARTS: Final[dict[str, Callable[..., Any]]] = {"waiting": Waiting, "rounds": Round, "seen": Seen}


@dataclass(frozen=True, slots=True)
class FlightRecord:
    """The parsed flight record of one process."""

    path: Path
    head: Head
    events: tuple[Event, ...]

    @property
    def name(self) -> str:
        """The process's name, such as "worker 0"."""
        number = self.head.number
        return self.head.role if number is None else f"{self.head.role} {number}"

    def earlier(self, seconds: float) -> FlightRecord:
        """Return a copy with ``seconds`` subtracted from all timestamps."""
        waiting = tuple(op._replace(since=op.since - seconds) for op in self.head.waiting)
        head = self.head._replace(at=self.head.at - seconds, waiting=waiting)
        events = tuple(event._replace(at=event.at - seconds) for event in self.events)
        return replace(self, head=head, events=events)


def gather(folder: Path) -> tuple[list[FlightRecord], dict[Path, str]]:
    """Load the flight records in a directory. Return them and the reason for each skipped file.

    Raises ConfigError for a directory without such files.
    """
    try:
        paths = sorted(path for path in folder.iterdir() if path.suffix == ".jsonl")
    except OSError as error:
        raise ConfigError(
            f"cannot read the directory {folder}: {error.strerror}", hint=HINT
        ) from None
    if not paths:
        raise ConfigError(f"there are no flight records in {folder}", hint=HINT)
    found: list[FlightRecord] = []
    skipped: dict[Path, str] = {}
    for path in paths:
        try:
            found.append(read(path))
        except OSError as error:
            skipped[path] = error.strerror or str(error)
        except ValueError as error:
            skipped[path] = str(error)
    return found, skipped


def read(path: Path) -> FlightRecord:
    """Parse a flight record file. Raise ValueError if it is malformed or truncated."""
    lines = path.read_text(encoding="utf-8").splitlines()
    try:
        raw = [_frozen(json.loads(line)) for line in lines]
        if not raw or raw[0]["format"] != FORMAT:
            raise ValueError(f"not a flight record of format {FORMAT}")
        parts = {
            name: tuple(kind(**item) for item in raw[0][name]) for name, kind in _PARTS.items()
        }
        head = _HEAD(Head(**raw[0] | parts))
        events = tuple(_EVENT(Event(**line)) for line in raw[1:])
    except (TypeError, KeyError, RecursionError) as error:
        raise ValueError(f"a flight record with wrong or missing fields: {error}") from None
    if len(events) != head.events:
        raise ValueError(f"truncated: {len(events)} events of {head.events}")
    return FlightRecord(path, head, events)


def _frozen(value: Any) -> Any:
    """Replace JSON's lists by tuples, which the typed readers require."""
    if isinstance(value, dict):
        return {name: _frozen(item) for name, item in value.items()}
    return tuple(map(_frozen, value)) if isinstance(value, list) else value


def newest_job(found: Sequence[FlightRecord]) -> list[FlightRecord]:
    """Select the most recently recorded job, and return each process's latest flight record."""
    ordered = sorted(found, key=lambda record: record.head.wall)
    last = next((r.head for r in reversed(ordered) if r.head.members), None)
    chosen: dict[tuple[str, int | None], FlightRecord] = {}
    for record in ordered:
        head = record.head
        common = last is None or not head.members or set(head.members) & set(last.members)
        if common and (last is None or head.coordinator == last.coordinator):
            chosen[head.role, head.number] = record
    return sorted(chosen.values(), key=lambda r: (r.head.role, r.head.number or 0))


def aligned(records: Sequence[FlightRecord]) -> list[FlightRecord]:
    """Convert all timestamps to the first record's clock.

    Offsets are estimated from frames that both ends logged, falling back to wall clocks.
    """
    walls = {record.head.clock: record.head.wall - record.head.at for record in records}
    left, arrived = _ends(records, leaving=True), _ends(records, leaving=False)
    frames = ((*left[name], *arrived[name]) for name in left.keys() & arrived.keys())
    found = offsets(records[0].head.clock, walls, bounds(frames)) if records else {}
    return [record.earlier(found[record.head.clock].seconds) for record in records]


def _ends(records: Sequence[FlightRecord], *, leaving: bool) -> dict[Any, tuple[str, float]]:
    """Return the clock and time at which each frame was sent (if ``leaving``) or received.

    Retransmitted frames are ignored, since it is unknown which copy arrived.
    """
    found = defaultdict(list)
    for record in records:
        worker = record.head.role == "worker"
        for event in record.events:
            kind = event.kind.split()[0]
            if kind in ("push", "absent", "sum") and (worker == (kind != "sum")) is leaving:
                ends = (record.head.number, event.peer)
                ends = ends if worker else ends[::-1]
                name = (kind, event.key, event.slice, event.version, *ends)
                found[name].append((record.head.clock, event.at))
    return {name: seen[0] for name, seen in found.items() if len(seen) == 1}

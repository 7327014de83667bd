"""Trace: records what one process did with each slice, and writes it as a Chrome trace.

- Events come with their times (CLOCK_MONOTONIC, seconds); no clock is read here.
- Memory is bounded: the first spans are kept, which show the start of a job, and the newest ones.
  Those between are dropped and counted.
- The file is complete or does not exist.
- Spans of one kind may overlap, but viewers need nested spans in a row: they are distributed over
  several rows when the file is written.
"""

from __future__ import annotations

import heapq
import json
import logging
import os
import socket
import tempfile
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from gradsum.errors import ConfigError
from gradsum.system.durability import replace_file

FORMAT: Final = 1  # version of the file's format
FIRST: Final = 20_000  # spans kept from the start of a process
NEWEST: Final = 180_000  # latest spans that are kept; all spans take about 60 MB

KINDS: Final = ("step", "stage", "wait", "add", "gather", "queue", "push", "sum", "reply", "hop")
"""Kinds of spans, from the top row down."""

GAP: Final = 1e-8  # seconds between two spans of a row, so that they do not overlap after rounding

log = logging.getLogger("gradsum.trace")


class SliceArgs(NamedTuple):
    """Trace span arguments that identify a slice of a tensor."""

    key: int
    slice: int
    version: int
    rank: int | None
    bytes: int
    priority: int
    server: int
    epoch: int


class WaitArgs(NamedTuple):
    """Trace span arguments that identify the tensor that the training thread waited for."""

    key: int
    version: int
    bytes: int
    priority: int


class StepArgs(NamedTuple):
    """Trace span arguments for an asynchronous step.

    ``missing`` is the staleness: how many steps of each other rank the parameters did not yet
    include.
    """

    step: int
    missing: int


class StageArgs(NamedTuple):
    """Trace span arguments for a task of a pipeline stage."""

    pipeline: int
    stage: int
    microbatch: int | None


class Flow(NamedTuple):
    """One end of a Chrome trace arrow, paired by ``ident``: "s" sends and "f" receives."""

    end: str
    at: float
    direction: str
    ident: str


class Span(NamedTuple):
    """A timed interval in a trace, from ``start`` to ``end`` in seconds."""

    kind: str
    name: str
    start: float
    end: float
    args: SliceArgs | WaitArgs | StepArgs | StageArgs
    flow: Flow | None = None


def arrow(run: str, incarnation: int, args: SliceArgs, rank: int, direction: str) -> str:
    """Return the trace flow ID of a frame, identical at both ends and for retransmissions.

    ``run`` and ``incarnation`` distinguish jobs that write to the same directory.
    """
    frame = f"k{args.key}.{args.slice} v{args.version} r{rank}"
    return f"{run[:8]}.{incarnation} {frame} {direction}"


def clock_name() -> str:
    """Return an ID of this process's monotonic clock, from the boot ID and the time namespace.

    Timestamps of processes with the same ID can be compared directly.
    """
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        boot = socket.gethostname()
    try:
        return f"{boot}/{os.stat('/proc/self/ns/time').st_ino}"
    except OSError:  # a kernel without time namespaces
        return boot


class Trace:
    """Collects one process's timed spans and writes them as a Chrome trace.

    ``number`` is the process's rank or server index, once that is known.
    """

    def __init__(self, folder: Path, role: str, first: int = FIRST, newest: int = NEWEST) -> None:
        """Create an empty trace that keeps the ``first`` earliest and the ``newest`` latest spans.

        Raise ConfigError if the output directory ``folder`` is not writable.
        """
        self.role = role
        self.number: int | None = None
        self._folder = folder
        self._room = first
        self._first: list[Span] = []
        self._newest: deque[Span] = deque(maxlen=newest)
        self._total = 0
        self._written = -1
        self._lock = threading.RLock()  # a signal handler may write while its thread records
        require_writable(folder)

    @classmethod
    def of(cls, folder: str | None, role: str) -> Trace | None:
        """Create a trace that writes to ``folder``, or return None if tracing is off."""
        return None if folder is None else cls(Path(folder), role)

    @property
    def dropped(self) -> int:
        """The number of trace spans that were discarded because the buffer was full."""
        return self._total - len(self._first) - len(self._newest)

    def add(self, span: Span) -> None:
        """Record a span; may be called by any thread."""
        with self._lock:
            self._total += 1
            if len(self._first) < self._room:
                self._first.append(span)
            else:
                self._newest.append(span)

    def write(self) -> Path | None:
        """Write the file if there are new spans; return its path, or None.

        Errors are only logged: a trace must not crash the process that it observes.
        """
        with self._lock:
            if self.number is None or self._total == self._written:
                return None
            path = self._folder / f"{self.role}-{self.number}-{os.getpid()}.json"
            try:
                replace(path, self._lines())
            except OSError as error:
                log.error("the trace %s could not be written: %s", path, error.strerror)
                return None
            self._written = self._total
            return path

    def _lines(self) -> Iterator[str]:
        spans = [*self._first, *self._newest]
        about = {
            "format": FORMAT,
            "role": self.role,
            "number": self.number,
            "pid": os.getpid(),
            "host": socket.gethostname(),
            "clock": clock_name(),
            "wall_minus_clock": time.time() - time.monotonic(),
            "spans": len(spans),
            "dropped": self.dropped,
        }
        return document(about, events(spans, os.getpid(), f"{self.role} {self.number}"))


def require_writable(folder: Path, setting: str = "trace") -> None:
    """Create the directory if necessary; raise ConfigError unless a file can be written there."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder):
            pass
    except OSError as error:
        raise ConfigError(
            f"{setting}: cannot write to the directory {folder}: {error.strerror}",
            hint=f"set GRADSUM_{setting.upper()} or --{setting} to a writable directory",
        ) from None


def replace(path: Path, lines: Iterable[str]) -> None:
    """Atomically write ``lines`` to ``path``, replacing any existing file. Raises OSError."""
    with replace_file(path) as file:
        file.writelines(line.encode() for line in lines)


def document(about: dict[str, Any], found: Iterable[dict[str, Any]]) -> Iterator[str]:
    """Yield the lines of a Chrome trace, with one event per line."""
    yield '{"displayTimeUnit": "ms", "otherData": ' + json.dumps(about) + ', "traceEvents": ['
    comma = "\n"
    for event in found:
        yield comma + json.dumps(event)
        comma = ",\n"
    yield "\n]}\n"


def rows(spans: Iterable[Span]) -> Iterator[tuple[int, Span]]:
    """Assign each span to the first free timeline row, and yield (row, span) by start time."""
    free: list[int] = []
    taken: list[tuple[float, int]] = []
    count = 0
    for span in sorted(spans, key=lambda span: span.start):
        while taken and taken[0][0] + GAP <= span.start:
            heapq.heappush(free, heapq.heappop(taken)[1])
        if not free:
            free.append(count)
            count += 1
        row = heapq.heappop(free)
        heapq.heappush(taken, (span.end, row))
        yield row, span


def events(spans: list[Span], pid: int, process: str) -> Iterator[dict[str, Any]]:
    """Convert spans to Chrome trace events: row labels, durations and flow arrows."""
    yield _label("process_name", pid, 0, process)
    tid = 0
    for kind in KINDS:
        base = tid
        for row, span in rows(span for span in spans if span.kind == kind):
            if base + row == tid:
                tid += 1
                yield _label("thread_name", pid, tid, f"{kind} {row}" if row else kind)
            yield from _rendered(span, pid, base + row + 1)


def _label(what: str, pid: int, tid: int, name: str) -> dict[str, Any]:
    return {"ph": "M", "name": what, "pid": pid, "tid": tid, "args": {"name": name}}


def _rendered(span: Span, pid: int, tid: int) -> Iterator[dict[str, Any]]:
    start, end = microseconds(span.start), microseconds(span.end)
    args = {name: value for name, value in span.args._asdict().items() if value is not None}
    yield {
        "ph": "X",
        "name": span.name,
        "cat": span.kind,
        "pid": pid,
        "tid": tid,
        "ts": start,
        "dur": round(end - start, 3),
        "args": args,
    }
    flow = span.flow
    if flow is not None:
        found: dict[str, Any] = {
            "ph": flow.end,
            "name": flow.direction,
            "cat": "flow",
            "id": flow.ident,
            "pid": pid,
            "tid": tid,
            "ts": microseconds(flow.at),
        }
        yield found | {"bp": "e"} if flow.end == "f" else found


def microseconds(seconds: float) -> float:
    """Convert seconds to microseconds, rounded to the nanosecond."""
    return round(seconds * 1e6, 3)

"""Finds the ranks that the processes of a stalled job wait for, from flight records. No I/O.

Rules:

- Servers know exactly which ranks a round is missing; for the ranks of a machine with a relay, that
  relay does. Their records are used first, then what they had reported to the workers.
- If a rank that a round is missing is itself waiting for this round, it has submitted the tensor.
  Then the tensor was lost on the way to the server, or it shares a buffer with another tensor that
  this rank has not pushed.
- Waits shorter than a normal round are ignored, unless the job has failed.
- The records may be those of one machine. A missing record proves something only if its machine has
  written others.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from gradsum.deploy.inspect.flight_records import FlightRecord
from gradsum.proto.hang_reports import WAITS_FOR
from gradsum.ranges import format_ranges, named
from gradsum.tracing.flight import AWAITED_CALL, Seen, Waiting
from gradsum.tracing.places import find_script_frame
from gradsum.tracing.recorder import parse_stack

MIN_STALL: Final = 0.5
"""Seconds that a round may take normally. Shorter waits are not reported."""

STALE_AGE: Final = 10.0
"""Seconds by which a record may be older than the latest one before its age is mentioned."""

SILENT_AGE: Final = 2.0
"""Seconds without a message after which a member on a machine without records is mentioned."""

MAX_DESCRIBED: Final = 16
"""Ranks whose places are listed if none is known to be awaited."""

NOT_PUSHED: Final = "has not pushed"
NOT_RECEIVED: Final = "has submitted, but the servers have not received,"
NOT_REACHED: Final = "has not reached"


class Straggler(NamedTuple):
    """A straggler, and the tensor or barrier at which other ranks wait for it.

    Attributes:
        rank: the straggler, or None if unknown.
        more: the number of other tensors stalled for the same reason.
        waiting: the ranks that wait.
        seconds: the longest wait.
        last: a description of the straggler's last activity.
    """

    rank: int | None
    process: str
    what: str
    tensor: str
    version: int | None
    more: int
    waiting: tuple[int, ...]
    seconds: float
    last: str


class RankWait(NamedTuple):
    """A wait found in the flight records: rank ``who`` is blocked on ``rank`` (None if unknown)."""

    who: int
    since: float
    rank: int | None
    what: str
    tensor: str
    version: int | None


class StallAnalysis:
    """Finds the stragglers in one job's flight records, which must be aligned to one clock.

    ``failure`` is the job's error message, if it failed. ``notice`` is what the coordinator had
    told a waiting rank about the awaited ones, if anything.
    """

    def __init__(self, records: Sequence[FlightRecord]) -> None:
        self._workers = {r.head.number: r for r in records if r.head.role == "worker"}
        self._known = {(record.head.role, record.head.number) for record in records}
        self._seen: dict[tuple[str, int | None], Seen] = {
            (one.role, one.number): one for record in records for one in record.head.seen
        }
        heads = [record.head for record in records]
        self._awaited = [wait for head in heads if head.role != "worker" for wait in head.awaited]
        reasons = (head.reason.partition(WAITS_FOR)[2] for head in heads if head.role == "worker")
        awaited = next(filter(None, reasons), "")
        self.notice = f"the job was waiting for {awaited}" if awaited else ""
        self._hosts = {head.host for head in heads}
        self._ranks = {rank for head in heads for rank, _ in head.members}
        self.failure = next((r.head.failure for r in records if r.head.failure), "")
        self._end = max((record.head.at for record in records), default=0.0)
        self._ops = {
            rank: {(op.tensor, op.version): op for op in record.head.waiting}
            for rank, record in self._workers.items()
        }
        relayed = {rank for record in records for rank in record.head.speaks_for}
        self._missing_ranks: dict[tuple[int, int], set[int]] = {}
        for record in records:
            others = set() if record.head.role == "relay" else relayed
            for round_ in record.head.rounds:
                name = (round_.unit, round_.version)
                self._missing_ranks.setdefault(name, set()).update(set(round_.missing) - others)

    def missing(self) -> list[Straggler]:
        """Return the stragglers that block other ranks, the one that caused the longest wait
        first.
        """
        groups: dict[tuple[int | None, str], list[RankWait]] = {}
        for wait in (*self._tensor_waits(), *self._barrier_waits()):
            groups.setdefault((wait.rank, wait.what), []).append(wait)
        found = sorted(map(self._summarize, groups.values()), key=lambda it: -it.seconds)
        return [*found, *self._list_asked_ranks({straggler.rank for straggler in found})]

    def _list_asked_ranks(self, known: set[int | None]) -> Iterator[Straggler]:
        """Yield the further ranks that the coordinator had told that others wait for them."""
        for rank, record in self._workers.items():
            if record.head.awaited and rank not in known:
                process, idle, last = self._process(rank), record.head.idle, self._last(rank)
                yield Straggler(rank, process, NOT_REACHED, AWAITED_CALL, None, 0, (), idle, last)

    def describe_ranks(self) -> Iterator[str]:
        """Say what the records show if they name no missing rank, and where the ranks are."""
        if self.notice:
            yield self.notice
        elif absent := self._ranks - self._workers.keys():
            yield f"these records show no wait, but they lack {named('rank', absent)}"
        else:
            yield "no process was waiting for a sum, a gather or a plan change"
        for rank in list(self._workers)[:MAX_DESCRIBED]:
            yield f"    {self._process(rank)}: {self._last(rank)}"

    def list_absent_hosts(self) -> list[str]:
        """Return the job's machines from which there is no record, as far as they are known."""
        return sorted({member.host for member in self._seen.values()} - self._hosts)

    def _tensor_waits(self) -> Iterator[RankWait]:
        least = 0.0 if self.failure else MIN_STALL
        for who, record in self._workers.items():
            for op in record.head.waiting:
                if who is not None and record.head.at - op.since >= least:
                    for rank, what, tensor in self._find_causes(who, op):
                        yield RankWait(who, op.since, rank, what, tensor, op.version)

    def _find_causes(self, who: int, op: Waiting) -> Iterator[tuple[int | None, str, str]]:
        if op.lacks:
            yield who, NOT_PUSHED, op.lacks[0]
            return
        if "held" in op.slices:  # it waits for its earlier version, which is listed too, or a fence
            return
        ranks = self._missing_ranks.get((op.unit, op.version), op.missing or ())
        for rank in ranks:
            own = self._ops.get(rank, {}).get((op.tensor, op.version))
            if own is None:
                yield rank, NOT_PUSHED, op.tensor
            elif own.lacks:
                yield rank, NOT_PUSHED, own.lacks[0]
            else:
                yield rank, NOT_RECEIVED, op.tensor
        if not ranks:
            yield None, NOT_PUSHED, op.tensor

    def _barrier_waits(self) -> Iterator[RankWait]:
        """Yield the waits at barriers, gathers and fences.

        A rank that is blocked there makes no other calls, so its idle time is the length of the
        wait.
        """
        members = [m for m in self._seen.values() if (m.role, m.state) == ("worker", "here")]
        for name, awaited in self._awaited:
            here = {m.number: m.idle for m in members if m.number not in awaited}
            if min(here.values(), default=0.0) >= MIN_STALL:
                for rank in awaited:
                    for who, seconds in here.items():
                        yield RankWait(who, self._end - seconds, rank, NOT_REACHED, name, None)

    def _summarize(self, waits: list[RankWait]) -> Straggler:
        first = min(waits, key=lambda wait: wait.since)
        names = {(wait.tensor, wait.version) for wait in waits}
        waiting = tuple(sorted({wait.who for wait in waits} - {first.rank}))
        return Straggler(
            first.rank,
            self._process(first.rank),
            first.what,
            first.tensor,
            first.version,
            len(names) - 1,
            waiting,
            self._end - first.since,
            self._last(first.rank),
        )

    def silent(self) -> list[str]:
        """Describe each member that wrote no flight record and is not already reported as
        missing."""
        blamed = {found.rank for found in self.missing()}
        return [
            f"{m.role} {m.number} ({m.host}:pid {m.pid}) has written no record; the coordinator "
            f"last heard from it {m.age:.1f} s earlier"
            for name, m in self._seen.items()
            if name not in self._known and (m.role != "worker" or m.number not in blamed)
            if m.host in self._hosts or m.age > SILENT_AGE
        ]

    def _process(self, rank: int | None) -> str:
        if rank is None:
            return ""
        record, member = self._workers.get(rank), self._seen.get(("worker", rank))
        known = record.head if record is not None else member
        return f"rank {rank}" + (f" ({known.host}:pid {known.pid})" if known is not None else "")

    def _last(self, rank: int | None) -> str:
        """Describe the last known activity of a rank."""
        record, member = self._workers.get(rank), self._seen.get(("worker", rank))
        if rank is None:
            return "no server has reported which rank is missing"
        if record is None:
            return self._describe_absent(member)
        head = record.head
        late = self._end - head.at
        parts = [f"it wrote its record {late:.0f} s before the others"] if late > STALE_AGE else []
        if record.events:
            event = record.events[-1]
            about = " ".join(filter(None, (event.kind, event.tensor or event.text)))
            about += "" if event.version is None else f" version {event.version}"
            parts.append(f"its last event, {about}, was {self._end - event.at:.1f} s earlier")
        place = _describe_frame(head.threads.get("MainThread", ()))
        parts.append(f"its script last called gradsum {late + head.idle:.1f} s earlier{place}")
        return "; ".join(parts)

    def _describe_absent(self, member: Seen | None) -> str:
        """Describe a rank without a record, by what the other processes have heard of it."""
        if member is None:
            parts = ["its record is not here: look on its machine"]
        elif member.host in self._hosts or member.age > SILENT_AGE:
            parts = ["it has written no record"]
        else:
            parts = [f"its record is not here: look on {member.host}"]
        if member is not None:
            parts.append(f"the coordinator last heard from it {member.age:.1f} s earlier")
        if self.notice:
            parts.append(self.notice)
        return "; ".join(parts)


def _describe_frame(frames: Sequence[str]) -> str:
    """Describe the innermost stack frame that belongs to the user's script."""
    stack = parse_stack(frames)
    index = find_script_frame(stack)
    return "" if index is None else f" and is in {stack[index]}"


def describe_straggler(found: Straggler) -> str:
    """Format a sentence that names the straggler, the tensor and the waiting ranks."""
    version = "" if found.version is None else f" version {found.version}"
    name = found.tensor if found.what == NOT_REACHED else repr(found.tensor)
    what = f"{name}{version}" + (f" (and {found.more} more)" if found.more else "")
    ranks = f"rank{'s' if len(found.waiting) > 1 else ''} {format_ranges(found.waiting)}"
    have = "have" if len(found.waiting) > 1 else "has"
    waited = f"{ranks} {have} waited {found.seconds:.1f} s" if found.waiting else "no rank waits"
    if found.tensor == AWAITED_CALL:
        return f"{found.process} {found.what} {what}"
    if found.rank is None:
        return f"{waited} for {what}"
    return f"{found.process} {found.what} {what}; {waited}"

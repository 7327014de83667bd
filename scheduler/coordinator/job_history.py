"""What a coordinator remembers about its jobs for monitoring. No I/O, no clock."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Container
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from gradsum.proto.job_description import JobDescription
from gradsum.scheduler.coordinator.bottleneck_finder import BottleneckFinder
from gradsum.scheduler.coordinator.job_meter import JobMeter
from gradsum.scheduler.coordinator.members.events import JobOutcome
from gradsum.scheduler.coordinator.members.member import PARTICIPATING, Member
from gradsum.scheduler.coordinator.status.bottleneck import Bottleneck
from gradsum.scheduler.coordinator.status.counters import is_amount
from gradsum.scheduler.coordinator.status.job_status import Job
from gradsum.scheduler.coordinator.status.progress import RUNNING_FOR

OUTCOMES: Final = ("done", "failed", "stopped")
MAX_EVENTS: Final = 200  # latest events that are kept, for the service and for each running job
MAX_EVENT_LENGTH: Final = 500  # characters
MAX_FINISHED: Final = 20  # latest finished jobs that are kept
MAX_FINISHED_EVENTS: Final = 30  # latest events that are kept for each of them
MAX_FINISHED_MACHINES: Final = (
    8  # slow machines that are kept for each, since a status has them all
)
START_TOLERANCE: Final = 0.5  # seconds
HANG_MEMORY: Final = 10.0  # seconds that the workers of a job may take to exit


class PageEvent(NamedTuple):
    """An entry in the live page's event list, with its Unix timestamp."""

    time: float
    level: str
    text: str


class HangMemory:
    """Remembers the wait that has held a job up, for the case that the job never goes on.

    The ranks of a job that is being ended stop waiting, and some exit only seconds later. So a wait
    is forgotten when the job makes a step, or when it has run on intact for ``HANG_MEMORY``.

    Attributes:
        text: The sentence about that wait, or "".
        is_ending: Whether the job has begun to end since it was held up.
    """

    def __init__(self) -> None:
        self.text = ""
        self.is_ending = False
        self._ranks: frozenset[int] = frozenset()  # that were in the job then
        self._step = 0
        self._seen = 0.0

    def update(
        self, hang: str, workers: Collection[Member], now: float, *, has_failed: bool
    ) -> None:
        """Record the sentence about the wait that holds the job up now, or ""."""
        if not hang and not self.text:
            return
        step = max((worker.trained for worker in workers), default=0)
        ranks = frozenset(worker.rank for worker in workers if _is_staying(worker))
        if step != self._step:
            self.text = ""
        self.is_ending = bool(self.text) and (has_failed or not ranks >= self._ranks)
        if self.is_ending:
            return
        if hang:
            self.text = hang
            self._ranks = ranks
            self._step = step
            self._seen = now
        elif now - self._seen > HANG_MEMORY:
            self.text = ""


def _is_staying(worker: Member) -> bool:
    return worker.state in PARTICIPATING and worker.closed is None and not worker.is_interrupted


@dataclass(slots=True)
class JobRecord:
    """The measurements and events of one run of a job.

    Attributes:
        origin: Its script and user.
        started: When it began to run in Unix seconds, or None if it has not or that is unknown.
        has_waited: Whether it was seen before it ran. Otherwise, it was resumed from a journal.
    """

    meter: JobMeter = field(default_factory=JobMeter)
    finder: BottleneckFinder = field(default_factory=BottleneckFinder)
    hang: HangMemory = field(default_factory=HangMemory)
    events: deque[PageEvent] = field(default_factory=lambda: deque(maxlen=MAX_EVENTS))
    origin: JobDescription = field(default_factory=JobDescription)
    started: float | None = None
    has_waited: bool = False
    _claim: tuple[float, float] | None = None  # a start, and when the heartbeat with it arrived

    def find_start(self, workers: Collection[Member], now: float, unix_time: float) -> None:
        """Set ``started`` for a running job. Only its first workers know that of a resumed one."""
        if self.has_waited:
            self.started = unix_time
            return
        claims = [
            (worker.heard - worker.info[RUNNING_FOR], worker.heard)
            for worker in workers
            if is_amount(worker.info.get(RUNNING_FOR))
        ]
        if not claims:
            return
        # A heartbeat may have been queued while the coordinator was down, and then claims too late
        # a start. So a claim counts only once a later heartbeat has confirmed it.
        began, heard = min(claims)
        if self._claim is None or abs(began - self._claim[0]) > START_TOLERANCE:
            self._claim = began, heard
        elif heard - self._claim[1] > START_TOLERANCE and now - began < unix_time:
            self.started = unix_time - (now - began)

    def describe(self, found: Bottleneck | None, hang: str) -> Job:
        """Return the job's start and what limits it. Under a hang, ``found`` is out of date."""
        link = None if hang else self.finder.slow_link
        if link is not None and found is None:
            link = link._replace(groups=(), hint="")
        return {
            "started": self.started,
            "hang": hang,
            "bottleneck": None if found is None or hang else found._asdict(),
            "slow_link": None if link is None else link._asdict(),
        }


class JobHistory:
    """The records of running jobs by name, and summaries of finished ones.

    Attributes:
        events: The latest events of the service and of all jobs.
        totals: The number of finished jobs for each of ``OUTCOMES``.
    """

    def __init__(self) -> None:
        self.events: deque[PageEvent] = deque(maxlen=MAX_EVENTS)
        self.totals = dict.fromkeys(OUTCOMES, 0)
        self._running: dict[str, JobRecord] = {}
        self._finished: deque[tuple[dict[str, Any], list[PageEvent]]] = deque(maxlen=MAX_FINISHED)

    def record(self, job: str) -> JobRecord:
        """Return the record of a running job, creating it if necessary."""
        if job not in self._running:
            self._running[job] = JobRecord()
        return self._running[job]

    def keep_only(self, jobs: Container[str]) -> None:
        """Forget all other running jobs, such as those whose workers left before they started."""
        self._running = {job: record for job, record in self._running.items() if job in jobs}

    def note(self, job: str, level: str, text: str, time: float) -> None:
        """Add an event of a job, or of the service if ``job`` is empty. Debug lines are none."""
        if level == "debug":
            return
        event = PageEvent(time, level, text[:MAX_EVENT_LENGTH])
        self.events.append(event)
        if job:
            self.record(job).events.append(event)

    def finish(self, outcome: JobOutcome, time: float) -> None:
        """Move a job to the finished ones. The next job of that name gets a new record."""
        record = self._running.pop(outcome.job, None) or JobRecord()
        self.totals[outcome.state] += 1
        limits = record.describe(
            record.finder.last, "" if outcome.state == "done" else record.hang.text
        )
        if limits["slow_link"] is not None:
            del limits["slow_link"]["groups"]  # they may list every host
        slow = [each._asdict() for each in record.finder.links.machines if each.limit]
        row = outcome._asdict() | {
            "script": record.origin.script,
            "user": record.origin.user,
            **limits,
            "number": sum(self.totals.values()),
            "failure": outcome.failure[:MAX_EVENT_LENGTH],
            "ended": time,
            "shares": {"machines": slow[:MAX_FINISHED_MACHINES]},
        }
        self._finished.appendleft((row, list(record.events)[-MAX_FINISHED_EVENTS:]))

    def finished(self, *, with_events: bool = False) -> list[dict[str, Any]]:
        """Return the latest finished jobs, newest first."""
        return [row | {"events": events} if with_events else row for row, events in self._finished]

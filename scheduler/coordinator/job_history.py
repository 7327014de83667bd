"""What a coordinator remembers about its jobs for monitoring. No I/O, no clock."""

from __future__ import annotations

from collections import deque
from collections.abc import Container
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from gradsum.scheduler.coordinator.bottleneck_finder import BottleneckFinder
from gradsum.scheduler.members.events import JobOutcome
from gradsum.scheduler.monitoring.step_history import StepHistory

OUTCOMES: Final = ("done", "failed", "stopped")
MAX_EVENTS: Final = 200  # latest events that are kept, for the service and for each running job
MAX_EVENT_LENGTH: Final = 500  # characters
MAX_FINISHED: Final = 20  # latest finished jobs that are kept
MAX_FINISHED_EVENTS: Final = 30  # latest events that are kept for each of them
MAX_FINISHED_MACHINES: Final = (
    8  # slow machines that are kept for each, since a status has them all
)


class PageEvent(NamedTuple):
    """An entry in the live page's event list, with its Unix timestamp."""

    time: float
    level: str
    text: str


@dataclass(slots=True)
class JobRecord:
    """The measurements and events of one run of a job."""

    steps: StepHistory = field(default_factory=StepHistory)
    finder: BottleneckFinder = field(default_factory=BottleneckFinder)
    events: deque[PageEvent] = field(default_factory=lambda: deque(maxlen=MAX_EVENTS))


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
        """Add an event of a job, or of the service if ``job`` is empty."""
        event = PageEvent(time, level, text[:MAX_EVENT_LENGTH])
        self.events.append(event)
        if job:
            self.record(job).events.append(event)

    def finish(self, outcome: JobOutcome, time: float) -> None:
        """Move a job to the finished ones. The next job of that name gets a new record."""
        record = self._running.pop(outcome.job, None) or JobRecord()
        self.totals[outcome.state] += 1
        found, link = record.finder.last, record.finder.slow_link
        slow = [each._asdict() for each in record.finder.links.machines if each.limit]
        row = outcome._asdict() | {
            "number": sum(self.totals.values()),
            "failure": outcome.failure[:MAX_EVENT_LENGTH],
            "ended": time,
            "bottleneck": None if found is None else found._asdict(),
            "slow_link": None
            if link is None
            else {"text": link.text, "rate": link.rate, "hint": link.hint},
            "shares": {"machines": slow[:MAX_FINISHED_MACHINES]},
        }
        self._finished.appendleft((row, list(record.events)[-MAX_FINISHED_EVENTS:]))

    def finished(self, *, with_events: bool = False) -> list[dict[str, Any]]:
        """Return the latest finished jobs, newest first."""
        return [row | {"events": events} if with_events else row for row, events in self._finished]

"""The coordinator's HTTP monitoring endpoint, enabled by the ``http`` setting.

The endpoint runs in its own thread. For each request, the coordinator's event loop only takes a
status snapshot; the response is rendered in the HTTP thread.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

from gradsum.proto.expert_counts import EXPERTS, sum_counts
from gradsum.proto.http.request import PAGE, Answer
from gradsum.proto.http.server import HttpServer, Route
from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.jobs.hosted_job import HostedJob
from gradsum.scheduler.coordinator.jobs.service_core import ServiceCore
from gradsum.scheduler.coordinator.status import DETAILED, TensorList, headline
from gradsum.scheduler.coordinator.table_directory import TableDirectory
from gradsum.scheduler.monitoring import answers
from gradsum.scheduler.monitoring.step_history import SAMPLE_INTERVAL, StepHistory, WorkerTiming

MAX_EVENTS: Final = 200  # latest events that are kept
MAX_DETAILED_MEMBERS: Final = 1000  # maximum members for which all counters are included
MAX_EVENT_LENGTH: Final = 500  # maximum characters per entry


class PageEvent(NamedTuple):
    """An entry in the live page's event list, with its Unix timestamp."""

    time: float
    level: str
    text: str


class CoordinatorMonitoring:
    """Serves the coordinator's monitoring routes, unless ``server`` is None.

    Call its methods from the coordinator's event loop.
    """

    def __init__(
        self, server: HttpServer | None, view: JobView | ServiceView, tables: TableDirectory
    ) -> None:
        self._view = view
        self._tables = tables
        self._server = server
        self._events: deque[PageEvent] = deque(maxlen=MAX_EVENTS)
        self._watched: dict[CoordinatorCore, tuple[StepHistory, TensorList]] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Start sampling step times and serving HTTP requests."""
        if self._server is None:
            return
        self._loop = asyncio.get_running_loop()
        self._sample()
        self._server.start(
            {
                PAGE: self._page,
                "/metrics": self._make_route(self._snapshots, answers.metrics),
                "/healthz": self._alive,
                "/readyz": self._make_route(
                    self._view.status,
                    lambda snapshot: answers.ready(answers.not_ready_reason(snapshot)),
                ),
                "/status.json": self._make_route(self._status, answers.as_json),
                "/live.json": self._make_route(self._live, answers.as_json),
            }
        )
        sys.stdout.write(f"monitoring on http://{self._server.address}/\n")
        sys.stdout.flush()

    def note(self, level: str, text: str) -> None:
        """Append a log message to the live page's event list."""
        self._events.append(PageEvent(time.time(), level, text[:MAX_EVENT_LENGTH]))

    def close(self) -> None:
        """Stop sampling and close the HTTP server."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._server is not None:
            self._server.close()
            self._server = None

    def _sample(self) -> None:
        before, self._watched = self._watched, {}
        for core in self._view.cores:
            steps, _ = self._watched[core] = before.get(core) or (StepHistory(), TensorList())
            workers = [w for w in core.members.workers.values() if w.present]
            paces = [WorkerTiming(w.rank, w.step, w.step_time, w.waited, w.heard) for w in workers]
            steps.add_sample(paces, time.time())
        if self._loop is not None:
            self._timer = self._loop.call_later(SAMPLE_INTERVAL, self._sample)

    def _table_servers(self, *, complete: bool = False) -> dict[str, Any]:
        return {"table_servers": self._tables.status(time.monotonic(), complete=complete)}

    def _status(self) -> dict[str, Any]:
        return self._view.status() | self._table_servers()

    def _snapshots(self) -> list[dict[str, Any]]:
        """Return the data for metrics. Table servers are shared, so only the first job has them."""
        first, *others = self._view.snapshots(MAX_DETAILED_MEMBERS)
        return [first | self._table_servers(complete=True), *others]

    def _live(self) -> dict[str, Any]:
        """Return the data for the live page. An idle service reports its own status instead."""
        jobs = [
            {
                "status": core.status(MAX_DETAILED_MEMBERS),
                "steps": steps.snapshot(),
                "tensors": tensors.get_rows(core.job),
            }
            for core, (steps, tensors) in self._watched.items()
        ] or [{"status": self._view.status(), "steps": [], "tensors": []}]
        live = {"time": time.time(), "events": list(self._events), "jobs": jobs}
        return live | self._table_servers()

    # -- in the thread of the port ----------------------------------------------------------------

    def _make_route(self, look: Callable[[], Any], answer: Callable[[Any], Answer]) -> Route:
        """Return an HTTP handler for ``answer(look())``. ``look`` runs on the main event loop."""

        async def seen() -> Any:
            return look()

        async def route() -> Answer:
            if self._loop is None:
                raise RuntimeError("the monitoring endpoint has not been started")
            asked: Awaitable[Any] = asyncio.wrap_future(
                asyncio.run_coroutine_threadsafe(seen(), self._loop)
            )
            return answer(await asked)

        return route

    async def _page(self) -> Answer:
        return answers.page()

    async def _alive(self) -> Answer:
        return answers.alive()


def _take_snapshot(core: CoordinatorCore, detailed: int) -> dict[str, Any]:
    """Return a job's status with its expert counts, which are too large for a status reply."""
    snapshot, workers = core.status(detailed), core.members.workers.values()
    # After a coordinator restart, a partial sum would look like a counter reset.
    if all(worker.experts.complete for worker in workers if worker.present):
        snapshot[EXPERTS] = sum_counts([worker.experts for worker in workers])
    return snapshot


class JobView:
    """Status reporting for a single-job coordinator, with the interface of ServiceView."""

    def __init__(self, core: CoordinatorCore) -> None:
        self._core = core

    @property
    def cores(self) -> list[CoordinatorCore]:
        """The state machines of the active jobs."""
        return [self._core]

    def status(self, detailed: int = DETAILED) -> dict[str, Any]:
        """Return the data for ``gradsum status``."""
        return self._core.status(detailed)

    def snapshots(self, detailed: int) -> list[dict[str, Any]]:
        """Return the status of each job, for metrics."""
        return [_take_snapshot(self._core, detailed)]

    def headline(self) -> str:
        """Return a one-line summary of the job and of any members it is waiting for."""
        return headline(self._core.phase.value, self._core.members)


class ServiceView:
    """Status reporting for a multi-job coordinator."""

    def __init__(self, service: ServiceCore) -> None:
        self._service = service

    @property
    def _only(self) -> HostedJob | None:
        jobs = self._service.active
        return jobs[0] if len(jobs) == 1 else None

    @property
    def cores(self) -> list[CoordinatorCore]:
        """The state machines of the active jobs."""
        return [hosted.core for hosted in self._service.active]

    def status(self, detailed: int = DETAILED) -> dict[str, Any]:
        """Return the service-wide data that ``gradsum status`` shows when no job is named."""
        return self._service.status()

    def snapshots(self, detailed: int) -> list[dict[str, Any]]:
        """Return the status of each job, for metrics."""
        whole = self._service.status()
        found = [_take_snapshot(core, detailed) for core in self.cores] or [whole]
        for snapshot in found[1:]:
            del snapshot["evicted"]  # this counter is shared by all jobs
        found[0] |= {"turned_away": whole["turned_away"]}
        return found

    def headline(self) -> str:
        """Return a one-line summary: the state of the only job, or the number of jobs."""
        if self._only is not None:
            return headline(self._only.core.phase.value, self._only.core.members)
        return f"{len(self._service.active) or 'no'} jobs"

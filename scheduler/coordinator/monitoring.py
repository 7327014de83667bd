"""The coordinator's HTTP monitoring endpoint, enabled by the ``http`` setting.

The endpoint runs in its own thread. For each request, the coordinator's event loop only takes a
status snapshot; the response is rendered in the HTTP thread.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any, Final, cast

from gradsum.proto.expert_counts import EXPERTS, sum_counts
from gradsum.proto.http.request import PAGE, Answer
from gradsum.proto.http.server import HttpServer, Route
from gradsum.proto.releases import RELEASE, UNKNOWN
from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.job_history import JobHistory
from gradsum.scheduler.coordinator.job_meter import SAMPLE_INTERVAL
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.jobs.hosted_job import HostedJob
from gradsum.scheduler.coordinator.jobs.service_core import ServiceCore
from gradsum.scheduler.coordinator.jobs.service_status import summary
from gradsum.scheduler.coordinator.journal.health import JournalHealth
from gradsum.scheduler.coordinator.members.events import JobOutcome
from gradsum.scheduler.coordinator.server_pool import ServerProcess, describe_pool
from gradsum.scheduler.coordinator.snapshots import (
    DETAILED,
    TensorList,
    find_hang,
    headline,
    identify,
    list_stalls,
)
from gradsum.scheduler.coordinator.status import answers
from gradsum.scheduler.coordinator.status.job_status import Job, JobRow, JobStatus, describe_hang
from gradsum.scheduler.coordinator.status.rates import RateWindow
from gradsum.scheduler.coordinator.table_directory import TableDirectory

MAX_DETAILED_MEMBERS: Final = 1000  # maximum members for which all counters are included
TABLE_COUNTERS: Final = ("rows_fetched", "rows_updated", "bytes_received", "bytes_sent")


class CoordinatorMonitoring:
    """Measures the coordinator's jobs, and serves the HTTP routes unless ``server`` is None.

    Call its methods from the coordinator's event loop.
    """

    def __init__(
        self,
        server: HttpServer | None,
        view: JobView | ServiceView,
        tables: TableDirectory,
        journal: JournalHealth | None = None,
        has_default_journal: Callable[[], bool] = bool,
    ) -> None:
        self._has_default_journal = has_default_journal
        self._journal = journal
        self._view = view
        self._tables = tables
        self._server = server
        self._history = JobHistory()
        self._table_rates: dict[str, RateWindow] = {}  # by the ID of a table server
        self._tensors: dict[CoordinatorCore, TensorList] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Start sampling step times and serving HTTP requests."""
        self._loop = asyncio.get_running_loop()
        self._sample()
        if self._server is None:
            return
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
                "/live.json": self._make_route(self._live, answers.live),
            }
        )
        sys.stdout.write(f"monitoring on http://{self._server.address}/\n")
        sys.stdout.flush()

    def note(self, level: str, text: str, job: str = "") -> None:
        """Append a log message to the events of the service, and to those of ``job``."""
        self._history.note(job, level, text, time.time())
        # A job may begin and end between two samples, but it logs both.
        if job and self._history.record(job).started is None:
            for core in self._view.cores:
                if core.members.job == job:
                    self._identify(core)

    def finish(self, outcome: JobOutcome) -> None:
        """Record the end of a job."""
        self._history.finish(outcome, time.time())

    def extend(self, status: Mapping[str, Any]) -> dict[str, Any]:
        """Return a core's status with what was measured, the service and the table servers."""
        if "stop" in status:  # the same kind of message carries the report for ``gradsum stop``
            return dict(status)
        added = {"release": RELEASE, "service": self._service(status)} | self._table_servers()
        if "jobs" in status:
            added["jobs"] = [self._complete_row(row) for row in status["jobs"]]
        return self._complete({**status, **added}, must_fit=True)

    def close(self) -> None:
        """Stop sampling and close the HTTP server."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._server is not None:
            self._server.close()
            self._server = None

    def _sample(self) -> None:
        if self._loop is not None:
            self._timer = self._loop.call_later(SAMPLE_INTERVAL, self._sample)
        now = time.monotonic()
        if self._journal is not None:
            self._journal.repair(now)
        cores = {core.members.job or "": core for core in self._view.cores}
        self._history.keep_only(cores)
        self._tensors = {core: self._tensors.get(core) or TensorList() for core in cores.values()}
        for core in cores.values():
            self._sample_job(core, now)
        known = self._table_rates
        self._table_rates = {}
        for entry in self._tables.status(now, complete=True):
            window = known.get(entry["id"]) or RateWindow(TABLE_COUNTERS)
            window.add(entry["counters"], now - entry["age"])
            self._table_rates[entry["id"]] = window

    def _sample_job(self, core: CoordinatorCore, now: float) -> None:
        members = core.members
        record = self._history.record(members.job or "")
        if members.job and record.started is None:
            self._identify(core)
        hang = "" if core.job is None else find_hang(list_stalls(members), members, core.config)
        record.meter.add_sample(members.everyone(), now, time.time(), is_stalled=bool(hang))
        if core.job is None:
            return
        is_running = core.phase is JobPhase.RUNNING
        record.hang.update(hang, members.workers.values(), now, has_failed=not is_running)
        if is_running:
            record.finder.add_sample(members.list_working(), now, core.job.plans.report_links())

    def _identify(self, core: CoordinatorCore) -> None:
        """Record a job's script and user, and its start if it runs."""
        record = self._history.record(core.members.job or "")
        record.origin = identify(core.members)
        if core.job is None:
            record.has_waited = True
        else:
            record.find_start(core.members.workers.values(), time.monotonic(), time.time())

    def _describe_limits(self, job: Mapping[str, Any]) -> Job:
        """Return the start and the limits of the job that a status or a row describes."""
        if not job["job"]:
            return {"started": None, "hang": "", "bottleneck": None, "slow_link": None}
        record = self._history.record(job["job"])
        is_running = job["state"] == JobPhase.RUNNING.value
        hang = job.get("hang", "")
        if record.hang.is_ending or not is_running:
            hang = record.hang.text or hang
        return record.describe(
            record.finder.current(time.monotonic()) if is_running else None, hang
        )

    def _complete(self, status: Mapping[str, Any], *, must_fit: bool = False) -> dict[str, Any]:
        """Return a core's status with the job's start, limits and rates."""
        whole = {**status, **self._describe_limits(status)}
        if status["job"]:
            meter = self._history.record(status["job"]).meter
            meter.extend(cast(JobStatus, whole), time.monotonic(), must_fit=must_fit)
        return whole

    def _complete_row(self, row: JobRow) -> JobRow:
        """Return the row of a running job with its start and limits."""
        limits = self._describe_limits(row)
        return {**row, **limits, "about": row["about"] or describe_hang(limits)}

    def _service(
        self,
        known: Mapping[str, Any] | None = None,
        *,
        with_events: bool = False,
        complete: bool = False,
    ) -> dict[str, Any]:
        """Return the server pool and all jobs. The status of a ``known`` job is not made again."""
        statuses = [
            known if known and known["job"] == core.members.job else core.status(0)
            for core in self._view.cores
            if core.members.job
        ]
        return {
            **self._view.limits(),
            **describe_pool(self._view.server_processes(), time.monotonic(), complete=complete),
            "release": RELEASE,
            "journal": self._describe_journal(statuses),
            "running": [self._complete_row(summary(status)) for status in statuses],
            "finished": self._history.finished(with_events=with_events),
            "finished_counts": dict(self._history.totals),
        }

    def _describe_journal(self, jobs: list[Mapping[str, Any]]) -> dict[str, Any] | None:
        """Return whether all journals can be written and a new one started, or None without any."""
        if self._journal is None:
            return {"writable": True, "error": ""} if self._has_default_journal() else None
        error = self._journal.find_error(time.monotonic())
        if isinstance(self._view, ServiceView):
            error = next((job["unkept"] for job in jobs if job["unkept"]), error)
        return {"writable": not error, "error": error}

    def _table_servers(self, *, complete: bool = False) -> dict[str, Any]:
        entries = self._tables.status(time.monotonic(), complete=complete)
        for entry in entries:
            if window := self._table_rates.get(entry["id"]):
                entry["rates"] = {name: window.per_second(name) for name in TABLE_COUNTERS}
        return {"table_servers": [{"release": UNKNOWN} | entry for entry in entries]}

    def _status(self) -> dict[str, Any]:
        return self.extend(self._view.status())

    def _snapshots(self) -> list[dict[str, Any]]:
        """Return the data for metrics. Only the first job has what all jobs share."""
        snapshots = self._view.snapshots(MAX_DETAILED_MEMBERS)
        first, *others = ({**each, **self._describe_limits(each)} for each in snapshots)
        service = self._service(complete=True)
        return [first | self._table_servers(complete=True) | {"service": service}, *others]

    def _live(self) -> dict[str, Any]:
        """Return the data for the live page. An idle service reports its own status instead."""
        jobs = [self._live_job(core) for core in self._view.cores]
        return {
            "time": time.time(),
            "events": list(self._history.events),
            "jobs": jobs
            or [{"status": self._view.status(), "steps": [], "tensors": [], "events": []}],
            "service": self._service(with_events=True),
        } | self._table_servers()

    def _live_job(self, core: CoordinatorCore) -> dict[str, Any]:
        record = self._history.record(core.members.job or "")
        return {
            "status": self._complete(core.status(MAX_DETAILED_MEMBERS)),
            "steps": list(record.meter.points),
            "tensors": self._tensors.setdefault(core, TensorList()).get_rows(core.job),
            "events": list(record.events),
        }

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

    def limits(self) -> dict[str, Any]:
        """Return how many jobs may run, and how many servers each needs."""
        config = self._core.config
        return {
            "multi_job": False,
            "most_jobs": 1,
            "servers_per_job": config.servers,
            "min_servers": config.min_servers or config.servers,
        }

    def server_processes(self) -> Iterator[ServerProcess]:
        """Yield all registered servers."""
        for member in self._core.members.servers.values():
            yield ServerProcess.of(member, "", serving=self._core.phase is not JobPhase.IDLE)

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

    def limits(self) -> dict[str, Any]:
        """Return how many jobs may run, and how many servers each needs."""
        terms = self._service.terms
        return {
            "multi_job": True,
            "most_jobs": terms.jobs,
            "servers_per_job": terms.servers,
            "min_servers": terms.min_servers or terms.servers,
        }

    def server_processes(self) -> Iterator[ServerProcess]:
        """Yield the server processes of all jobs, then the idle ones."""
        for core in self.cores:
            lent = {server.rank for server in core.loans.list_returnable()}
            for member in core.members.servers.values():
                is_lent = member.rank in lent
                yield ServerProcess.of(member, member.hello.launcher, serving=True, is_lent=is_lent)
        for idle in self._service.idle_servers:
            yield ServerProcess.waiting(idle, time.monotonic())

    def headline(self) -> str:
        """Return a one-line summary: the state of the only job, or the number of jobs."""
        if self._only is not None:
            return headline(self._only.core.phase.value, self._only.core.members)
        return f"{len(self._service.active) or 'no'} jobs"

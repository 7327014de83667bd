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

from gradsum.proto.http.request import PAGE, Answer
from gradsum.proto.http.server import HttpServer, Route
from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.job_view import JobView
from gradsum.scheduler.coordinator.jobs.service_view import ServiceView
from gradsum.scheduler.coordinator.tensor_list import TensorList
from gradsum.scheduler.monitoring import answers, page
from gradsum.scheduler.monitoring.step_history import EVERY, Pace, StepHistory

EVENTS: Final = 200  # latest events that are kept
DETAILED: Final = 1000  # maximum members for which all counters are included
LONGEST: Final = 500  # maximum characters per entry


class Happened(NamedTuple):
    """An entry in the live page's event list, with its Unix timestamp."""

    time: float
    level: str
    text: str


class Monitoring:
    """Serves the coordinator's monitoring routes, unless ``server`` is None.

    Call its methods from the coordinator's event loop.
    """

    def __init__(self, server: HttpServer | None, view: JobView | ServiceView) -> None:
        self._view = view
        self._server = server
        self._events: deque[Happened] = deque(maxlen=EVENTS)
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
                "/metrics": self._from(lambda: self._view.pictures(DETAILED), answers.metrics),
                "/healthz": self._alive,
                "/readyz": self._from(
                    self._view.status, lambda picture: answers.ready(answers.lack_of(picture))
                ),
                "/status.json": self._from(self._view.status, answers.as_json),
                "/live.json": self._from(self._live, answers.as_json),
            }
        )
        sys.stdout.write(f"monitoring on http://{self._server.address}/\n")
        sys.stdout.flush()

    def note(self, level: str, text: str) -> None:
        """Append a log message to the live page's event list."""
        self._events.append(Happened(time.time(), level, text[:LONGEST]))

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
            paces = [Pace(w.rank, w.step, w.step_time, w.waited, w.heard) for w in workers]
            steps.take(paces, time.time())
        if self._loop is not None:
            self._timer = self._loop.call_later(EVERY, self._sample)

    def _live(self) -> dict[str, Any]:
        """Return the data for the live page. An idle service reports its own status instead."""
        jobs = [
            {
                "status": core.status(DETAILED),
                "steps": steps.picture(),
                "tensors": tensors.look(core.job),
            }
            for core, (steps, tensors) in self._watched.items()
        ] or [{"status": self._view.status(), "steps": [], "tensors": []}]
        return {"time": time.time(), "events": list(self._events), "jobs": jobs}

    # -- in the thread of the port ----------------------------------------------------------------

    def _from(self, look: Callable[[], Any], answer: Callable[[Any], Answer]) -> Route:
        """Return a route that calls ``look`` on the coordinator's loop and renders the result."""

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
        return page.answer()

    async def _alive(self) -> Answer:
        return answers.alive()

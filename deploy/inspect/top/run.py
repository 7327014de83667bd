"""``gradsum top``: polls the coordinator and displays the state of a job.

On a terminal it runs full screen. For files, pipes and dumb terminals it prints successive
snapshots. The first poll must succeed; after that it retries indefinitely.
"""

from __future__ import annotations

import json
import queue
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from gradsum.deploy.inspect.top.as_json import format_json
from gradsum.deploy.inspect.top.render import BARS, PLAIN_BARS, Viewport, render
from gradsum.deploy.inspect.top.screen import Screen, size
from gradsum.deploy.progress import Progress
from gradsum.deploy.service.queries import ask
from gradsum.deploy.terminal_text import draw, printable, supports_ansi, use_color
from gradsum.errors import GradsumError, Unreachable, UsageError
from gradsum.proto.transport.keys import keys_of
from gradsum.scheduler.coordinator.jobs.service_limits import unknown_job_error
from gradsum.scheduler.coordinator.status.job_status import JobStatus, read_status
from gradsum.settings.table import Settings

LATE: Final = 2.0
"""Seconds by which a reply may be overdue before a warning is shown."""

MAX_POLLS: Final = 5
"""Maximum number of intervals that ``--once`` waits for a step to finish, to get a step time."""

PIPE_WIDTH: Final = 120
"""Output width in columns when stdout is not a terminal."""

Poll = Callable[[], JobStatus]


class StatusPoller:
    """A callable that fetches the status of the job that ``gradsum top`` shows.

    If ``job`` is "", it selects the only running job and keeps following it when others start.
    With ``overview``, several jobs are no error: the status is then that of the service.
    """

    def __init__(
        self, settings: Settings, timeout: float, job: str = "", *, overview: bool = False
    ) -> None:
        self.address = settings.coordinator or ""
        self._keys = keys_of(settings, "admin")
        self._timeout = timeout
        self._job = job
        self._shown = job
        self._overview = overview

    def __call__(self) -> JobStatus:
        """Fetch the job's status from the coordinator.

        Raises:
            Unreachable: If the coordinator does not reply.
            UsageError: If the job does not exist, or several are running and none was chosen.
        """
        status = self._ask(self._job)
        names = [str(each["job"]) for each in status["jobs"] or ()]
        if self._job or len(names) < 2:
            self._shown = self._job or status["job"] or ""
            return status
        if self._shown in names:
            return self._ask(self._shown)
        if self._overview:
            return status
        raise UsageError(
            f"{len(names)} jobs are running: {', '.join(names)}", hint="choose one with --job NAME"
        )

    def _ask(self, job: str) -> JobStatus:
        return read_status(ask(self.address, self._timeout, self._keys, job))


def run(
    settings: Settings,
    timeout: float,
    interval: float,
    *,
    once: bool,
    as_json: bool,
    job: str = "",
    standalone: bool = False,
) -> int:
    """Display the job until the user quits, or print one snapshot if ``once`` is set. Return 0.

    ``standalone`` says that the coordinator belongs to a local launch, so a job is coming.

    Raises:
        UsageError: If the named job does not start in time, or with ``once``, is not running.
        Unreachable: If the first poll (with ``once``, any poll) times out.
    """
    poll = StatusPoller(settings, timeout, job, overview=not as_json)
    if once and standalone:
        _wait_for_start(StatusPoller(settings, timeout), interval, settings.connect_timeout)
    elif job and not once:
        _wait_for_job(poll, job, interval, settings.start_timeout)
    if once:
        _print(_poll_until_step(poll, interval), as_json=as_json, indent=2)
    elif as_json or not supports_ansi(sys.stdout):
        _stream(poll, interval, as_json=as_json)
    else:
        with suppress(KeyboardInterrupt):  # Ctrl-C quits normally, like q
            _live(poll, poll.address, interval)
    return 0


def _wait_for_start(poll: Poll, interval: float, limit: float) -> None:
    """Wait up to ``limit`` seconds for a job to have all of its members."""
    deadline = time.monotonic() + limit
    with Progress("waiting for the job to start"):
        while poll()["missing"] and time.monotonic() < deadline:
            time.sleep(interval)


def _wait_for_job(poll: Poll, job: str, interval: float, limit: float) -> None:
    """Wait up to ``limit`` seconds for the coordinator to know a job, and say so on stderr."""
    deadline, is_first = time.monotonic() + limit, True
    while True:
        try:
            with Progress("waiting for the coordinator"):
                poll()
            return
        except UsageError as error:
            if error.message != unknown_job_error(job).message or time.monotonic() >= deadline:
                raise
            if is_first:
                text = f"gradsum top: {error.message}; waiting up to {limit:g} s for it to start"
                print(printable(text), file=sys.stderr, flush=True)
        is_first = False
        time.sleep(interval)


def _poll_until_step(poll: Poll, interval: float) -> JobStatus:
    """Take one snapshot of the job. If it has just started, wait a little for its step time."""
    with Progress("waiting for the rates"):
        status = poll()
        for _ in range(MAX_POLLS):
            if status["step"] is None or status["rates"]["step_seconds"] is not None:
                break
            time.sleep(interval)
            status = poll()
    return status


def _stream(poll: Poll, interval: float, *, as_json: bool) -> None:
    status = poll()
    while True:
        _print(status, as_json=as_json)
        status = _next(poll, interval)
        if not as_json:
            print()


def _next(poll: Poll, interval: float) -> JobStatus:
    """Sleep for one interval and poll the status, retrying until that succeeds."""
    said = False
    while True:
        time.sleep(interval)
        try:
            return poll()
        except GradsumError as error:
            if not said:
                text = f"gradsum top: {error.message}; trying again"
                print(printable(text), file=sys.stderr)
            said = True


def _print(status: JobStatus, *, as_json: bool, indent: int | None = None) -> None:
    if as_json:
        print(json.dumps(format_json(status), indent=indent), flush=True)
        return
    frame = Viewport(PIPE_WIDTH, bars=_bars())
    if sys.stdout.isatty():
        width, height = size()
        frame = frame._replace(width=width, height=height - 1)  # one line for the prompt
    print("\n".join(_drawn(status, frame)), flush=True)


def _drawn(status: JobStatus, frame: Viewport) -> list[str]:
    color = use_color(sys.stdout)
    return [draw(line, frame.width, color=color) for line in render(status, frame)]


def _bars() -> str:
    """Return the sparkline characters, falling back to ASCII if stdout cannot encode them."""
    try:
        BARS.encode(sys.stdout.encoding or "ascii")
    except UnicodeEncodeError:
        return PLAIN_BARS
    return BARS


def _live(poll: Poll, address: str, interval: float) -> None:
    with Progress(f"waiting for the coordinator at {address}"):
        status = poll()
    answered, lost = time.monotonic(), ""
    with Screen() as screen:
        answers = _PollThread(poll, interval, screen.wake)
        keys = ""
        while not set(keys) & set("qQ"):
            for answer in answers.take():
                if isinstance(answer, GradsumError):
                    lost = "" if isinstance(answer, Unreachable) else answer.message
                else:
                    answered, lost = time.monotonic(), ""
                    status = answer
            away = time.monotonic() - answered
            if away > interval + LATE:
                lost = lost or f"no answer from {address}"
                said = f"{lost}; last seen {away:.0f} s ago, trying again"
            else:
                said = ""
            corner = f"{time.strftime('%H:%M:%S')}  q: quit", "q: quit"
            frame = Viewport(*size(), bars=_bars(), lost=said, corner=corner)
            screen.show(_drawn(status, frame))
            keys = screen.wait(1.0)


class _PollThread:
    """Polls the coordinator in the background, so that the keyboard stays responsive."""

    def __init__(self, poll: Poll, interval: float, tell: Callable[[], None]) -> None:
        self._question = poll
        self._interval = interval
        self._tell = tell
        self._found: queue.SimpleQueue[JobStatus | Exception] = queue.SimpleQueue()
        threading.Thread(target=self._run, name="gradsum-top", daemon=True).start()

    def take(self) -> list[JobStatus | GradsumError]:
        """Return the replies and gradsum errors since the last call. Re-raise any other
        exception."""
        found: list[JobStatus | GradsumError] = []
        while not self._found.empty():
            answer = self._found.get()
            if isinstance(answer, Exception) and not isinstance(answer, GradsumError):
                raise answer
            found.append(answer)
        return found

    def _run(self) -> None:
        while True:
            time.sleep(self._interval)
            try:
                self._found.put(self._question())
            except Exception as error:
                self._found.put(error)
            self._tell()

"""The beginning and the end of a worker's membership of a job."""

from __future__ import annotations

import logging
import os
import time
from typing import Final, NoReturn

from gradsum.errors import GradsumError, Refused, StallTimeout, UsageError
from gradsum.scheduler.coordinator.members.admission import AWAITS_LEASE
from gradsum.scheduler.coordinator.members.silent_job import AWAITS_SILENT_JOB
from gradsum.settings.leader_notes import LeaderNotes
from gradsum.settings.table import Settings
from gradsum.worker.network.io_thread import Condition, IOThread
from gradsum.worker.network.job_state import DriftError, JobState
from gradsum.worker.network.timeline import Timeline
from gradsum.worker.protocol.coordinator_protocol import WorkerProtocol
from gradsum.worker.session.drain import Drain
from gradsum.worker.session.exit_report import exit_report

log = logging.getLogger("gradsum.worker")

DRAIN_TIMEOUT: Final = 2.0
"""Seconds that a leaving rank waits for all other ranks to receive its last sums (E6)."""


class Lifetime:
    """Starts the I/O thread, says whether the session can be used, and leaves the job.

    Attributes:
        settings: Read it anew for each wait, since a script's timeouts replace it.
    """

    def __init__(
        self,
        settings: Settings,
        protocol: WorkerProtocol,
        job: JobState,
        io_thread: IOThread,
        drain: Drain,
        timeline: Timeline | None,
    ) -> None:
        self.settings = settings
        self.protocol = protocol
        self.job = job
        self.io_thread = io_thread
        self.timeline = timeline
        self._drain = drain
        self._pid = os.getpid()
        self._abort_reason = ""

    def connect(self) -> None:
        """Start the I/O thread and block until all members have joined the job."""
        self.io_thread.start()
        asked = self.job.script_timeout
        limit = max(asked, self.settings.start_timeout)
        grace = 10.0
        if self.settings.drop_in and 0 < asked < limit:  # the service starts at the same time
            limit = asked
            grace = 2.0
        if not self.job.ready.wait(limit + grace):
            self.io_thread.stop()
            raise self._explain_late_start(limit)
        if self.job.failure is not None:
            self._stop()
            raise self.job.failure.renew()

    def _explain_late_start(self, limit: float) -> GradsumError:
        now = time.monotonic()
        if now - self.protocol.last_heard > self.settings.lease:
            return self.protocol.describe_timeout(now)
        reason = self.job.wait_reason
        if reason.endswith(AWAITS_LEASE):
            return Refused(
                reason.removesuffix(AWAITS_LEASE),
                peer="coordinator",
                hint="to replace a silent worker, set start_timeout above the job's lease",
            )
        if reason.endswith(AWAITS_SILENT_JOB):
            return Refused(
                f"the job did not start in {limit:g} s: {reason.removesuffix(AWAITS_SILENT_JOB)}",
                peer="coordinator",
                hint="start it again, with a start_timeout above reclaim_after",
            )
        return StallTimeout(
            f"the job did not start in {limit:g} s", hint="gradsum status shows who is missing"
        )

    @property
    def is_open(self) -> bool:
        """Whether the session has not been closed, and this is the process that opened it."""
        return not self.job.closed and os.getpid() == self._pid

    def check(self) -> None:
        """Raise an exception if the session can no longer be used.

        Raises:
            GradsumError: The job has failed.
            UsageError: The session was shut down, or this process is a forked child.
            SystemExit: This rank has left gracefully, or the job has finished.
        """
        if self.job.closed and self._abort_reason:
            raise self._describe_abort()
        if self.job.closed:
            raise UsageError("gradsum has been shut down", hint="call gradsum.init() again")
        if self.job.failure is not None:
            raise self.job.failure.renew()
        if self.protocol.gone:
            self._exit_as_gone()
        if os.getpid() != self._pid:
            raise UsageError(
                "gradsum was initialized in another process (fork)",
                hint="call gradsum.init() after the fork, or use the spawn start method",
            )

    def _exit_as_gone(self) -> NoReturn:
        """End the script of a rank that the coordinator has released.

        A node leaves as a whole, so a rank can be released before any signal has reached it. Its
        work is unfinished all the same, and its launcher must not take its exit for a success.
        """
        if self.job.step_gate.is_asked or self.job.roster.ranks:
            self._drain.exit()
        log.info("the job has ended before this rank could join it")
        notes = LeaderNotes(os.environ)
        notes.write_late_arrival(has_successor=self.protocol.has_successor)
        raise SystemExit(0)

    def abort(self, message: str) -> None:
        """Report this process's failure to the coordinator, and close the session."""
        if not self.is_open:
            return
        self._abort_reason = message
        self.job.closed = True
        if self.job.failure is None:
            self.io_thread.post(lambda now: self._announce_failure(message, now))
        self._stop()

    def _announce_failure(self, message: str, now: float) -> None:
        self.protocol.outbox += self.io_thread.server_io.write_receipt()
        self.io_thread.abort(message, now)

    def close(self) -> None:
        """Leave the job gracefully (E6). Later calls do nothing."""
        if not self.is_open:
            return
        self.job.closed = True
        exit_report.record_close()
        if self.job.failure is None:
            self._drain.close()
            self._leave()
        self._stop()

    def _leave(self) -> None:
        if self.protocol.gone:  # already left at a fence, with all sums received
            return
        self.io_thread.post(self.protocol.send_heartbeat_soon)  # for the job's totals
        try:
            self.wait_until(lambda core: core.is_drained(), DRAIN_TIMEOUT, "the last sums")
            self.io_thread.completions.drain(self.settings.shutdown_timeout)
        except GradsumError as error:
            log.info("leaving the job with transfers pending: %s", error.message)
        self.io_thread.post(self._announce_departure)
        try:
            self._await_release()
        except GradsumError as error:
            if not isinstance(self.job.failure, DriftError):
                log.warning("%s", error.message)

    def _await_release(self) -> None:
        """Wait until the coordinator confirms that this rank has left.

        Without that, the rank counts as lost. So it waits longer for a coordinator that may be cut
        off, but not for ``stall_timeout``: its work is done, and that machine may be gone.
        """
        protocol = self.protocol
        settings = self.settings
        what = "notifying the coordinator of shutdown"
        try:
            self.wait_until(
                lambda core: protocol.gone or protocol.unreachable, settings.shutdown_timeout, what
            )
        except StallTimeout:
            is_hurried = self.job.is_signaled or self.job.step_gate.is_asked
            if is_hurried or settings.origin("shutdown_timeout") != "default":
                raise
            if not protocol.is_awaited(time.monotonic()):
                raise
            self.wait_until(
                lambda core: protocol.gone or not protocol.is_awaited(time.monotonic()),
                max(0.0, settings.request_timeout - settings.shutdown_timeout),
                what,
            )

    def _announce_departure(self, now: float) -> None:
        self.protocol.notices = self.io_thread.server_io.write_receipt()
        self.protocol.leave(now)

    def _stop(self) -> None:
        self.io_thread.stop()
        self.io_thread.join(self.settings.shutdown_timeout)
        self.io_thread.completions.join(self.settings.shutdown_timeout)
        hint = "wait for operations on other threads to finish before calling shutdown()"
        error = UsageError("gradsum was shut down during this call", hint=hint)
        self.job.abort_waits(self._describe_abort() if self._abort_reason else error)
        if self.timeline is not None:
            self.timeline.trace.write()

    def _describe_abort(self) -> UsageError:
        text = f"gradsum has been shut down, because this rank failed: {self._abort_reason}"
        return UsageError(text, hint="restart the worker, unless its launcher does")

    def wait_until(self, condition: Condition, limit: float, what: str) -> None:
        """Block until the I/O thread finds ``condition`` true of the transfer state machine."""
        future = self.job.create_future(what)
        self.io_thread.watch(condition, future)
        self.job.wait(future, limit)

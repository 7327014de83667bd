"""Watchdog: warns of stalled operations, and writes flight records of stalls and failures.

- A warning names the oldest open round and the ranks that it waits for. Overdue rounds that follow
  each other without a break count as one wait, whose warnings back off. A long queue that
  advances is no stall.
- After a stall all processes of the job write their records, since others may know the reason.
- The record is written before the error is raised, which may end the process.
"""

from __future__ import annotations

import logging
import time
from typing import Final

from gradsum.errors import GradsumError
from gradsum.proto.control import Dump, LongestWait
from gradsum.proto.hang_reports import WAITS_FOR
from gradsum.repeated_warning import Reminder
from gradsum.scheduler.coordinator.status.network_traffic import HOPS_SENT
from gradsum.worker.network.job_state import JobState
from gradsum.worker.network.recorder import Recorder
from gradsum.worker.network.server_io import ServerIO
from gradsum.worker.protocol.coordinator_protocol import WorkerProtocol
from gradsum.worker.protocol.core import Core
from gradsum.worker.protocol.handle import describe_missing
from gradsum.worker.protocol.operations import MAX_SCANNED, describe_long_wait
from gradsum.worker.protocol.transfers import Op

WARNING_BACKOFF: Final = (1.0, 6.0, 24.0, 120.0)
"""Intervals between warnings about the same wait, in units of the setting ``stall_warning``."""

MAX_REASON_CHARS: Final = 500
"""Characters of a warning to send to other processes. It may name thousands of ranks."""

log = logging.getLogger("gradsum.worker")


class Watchdog:
    """Warns about operations pending for ``stall`` seconds. Used only by the I/O thread."""

    def __init__(
        self,
        stall: float,
        recorder: Recorder,
        server_io: ServerIO,
        coordinator_protocol: WorkerProtocol,
        job: JobState,
    ) -> None:
        self._stall = stall
        self._recorder = recorder
        self._server_io = server_io
        self._coordinator_protocol = coordinator_protocol
        self._job = job
        self._reminder = Reminder(tuple(stall * times for times in WARNING_BACKOFF))
        self._mark: tuple[float, ...] = ()
        self._moved = 0.0
        self._late_since: float | None = None  # the start of the current wait, if it is overdue
        self._first: tuple[int, int] | None = None  # key and version at the head of a long queue
        self._skips = 0  # checks until all operations are searched for timeouts again

    def last_progress(self, core: Core, now: float) -> float:
        """Return when transfers last made progress or were idle, in monotonic seconds."""
        waiting = self._add_one_hop(core.operations.list_oldest())
        counters = core.counters
        mark: tuple[float, ...] = (
            counters["pushed"],
            counters["pulled"],
            self._job.notes.get(HOPS_SENT, 0),
            waiting[0].since if waiting else 0.0,
        )
        if mark != self._mark or not (waiting or self._job.step_gate.blocking_fence()):
            self._mark, self._moved = mark, now
        return self._moved

    def _add_one_hop(self, waiting: list[Op]) -> list[Op]:
        """Return operations of the servers together with the sums in one hop, oldest first."""
        return sorted([*waiting, *list(self._job.one_hop)], key=lambda op: op.since)

    def find_longest_wait(self, core: Core, now: float) -> LongestWait | None:
        """Describe the oldest pending operation, unless it is too young to be reported."""
        waits = [core.operations.longest_wait(now)]
        waits += [describe_long_wait(op, now) for op in list(self._job.one_hop)[:1]]
        return max(filter(None, waits), default=None)

    def check_stalls(self, core: Core, now: float) -> None:
        """Warn about slow operations and fail those that timed out.

        The timeout in ``Handle.wait`` does not cover operations that only have a callback.
        """
        waiting = self._add_one_hop(core.operations.list_oldest())
        if not waiting or now - waiting[0].since < self._stall:
            self._late_since = None
        elif self._late_since is None:
            self._late_since = waiting[0].since
        first = (waiting[0].key, waiting[0].version) if len(waiting) >= MAX_SCANNED else None
        advances, self._first = first != self._first, first
        since = self._late_since
        is_explained = advances or (since is not None and self._awaits_failover(since, now))
        warns = since is not None and not is_explained and self._reminder.due(since, now)
        self._skips -= 1
        if warns or self._skips < 0:
            waiting = self._add_one_hop(core.operations.waiting())
            self._skips = len(waiting) // MAX_SCANNED
        if warns and waiting:
            oldest = waiting[0]
            others = f" and {len(waiting) - 1} more" if len(waiting) > 1 else ""
            warning = (
                f"tensor {oldest.name!r} version {oldest.version}{others}: not complete after "
                f"{now - oldest.since:.0f} s, {describe_missing(oldest)}"
                f"{self._job.hangs.explain_warning()}"
            )
            log.warning("%s", warning)
            self.report_stall(oldest.since, warning, now)
        for op in waiting:
            if op.handle is not None and (error := op.handle.overdue(now)):
                self._job.finish(op.handle, error)

    def _awaits_failover(self, since: float, now: float) -> bool:
        """Return whether a wait may be for a lost machine, which --failover handles and names."""
        member, welcome = self._coordinator_protocol, self._coordinator_protocol.welcome
        if not member.has_failover or welcome is None:
            return False
        return member.is_silent(now) or now - since < welcome.lease + self._stall

    def report_stall(self, since: float, text: str, now: float) -> None:
        """Ask all of the job's processes to dump their recent events if a wait has stalled.

        ``since`` is the start of the wait, in monotonic seconds.
        """
        if self._server_io.plan is not None and self._recorder.stalled(since, now):
            self._coordinator_protocol.outbox.append(Dump(text[:MAX_REASON_CHARS]))
            self.write(text, now)

    def handle_dump_request(self, reason: str, now: float) -> None:
        """Dump recent protocol events at the request of a stalled peer, at a limited rate."""
        if self._recorder.told(now):
            self.write(reason, now)

    def fail(self, error: GradsumError) -> None:
        """Fail the job on this process, and dump recent protocol events on the first failure."""
        try:
            if self._job.failure is None:
                self.write(error.message, time.monotonic())
        except Exception:  # the record reads the state that has just failed
            log.exception("the flight record could not be written")
        self._job.fail(error)

    def write(self, reason: str, now: float) -> None:
        """Write the flight record, a log of recent protocol events, to a file."""
        core, job = self._server_io.core, self._job
        if core is not None:
            if WAITS_FOR not in reason:
                reason += job.hangs.describe()
            idle, step = job.idle_for(now), job.step_gate.step
            is_awaited = now < job.hangs.asked_until
            self._recorder.dump(reason, core, idle, step, list(job.one_hop), is_awaited=is_awaited)

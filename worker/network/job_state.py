"""The job state that a worker's I/O thread shares with its training threads.

The I/O thread records what the coordinator sends, and training threads read it. When the job ends
for this process, all waits fail with the same error: on handles, futures, events and the step gate.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterable, Iterator
from typing import Any

from gradsum.errors import GradsumError, MismatchError, UsageError
from gradsum.proto.plans import IMMEDIATE, PlanMessage
from gradsum.worker.hang_notes import HangNotes
from gradsum.worker.interfaces import JobRanks
from gradsum.worker.network.step_gate import StepGate
from gradsum.worker.protocol.coordinator_protocol import WorkerProtocol
from gradsum.worker.protocol.events import Abandon
from gradsum.worker.protocol.handle import Future, Handle, WaitTimer
from gradsum.worker.protocol.transfers import Op


class DriftError(MismatchError):
    """Replicas differ, or a running value lacks pushes. The script may have made its last call."""

    raised = False
    """Whether the script has been given the error."""

    def renew(self) -> GradsumError:
        self.raised |= not threading.current_thread().name.startswith("gradsum-")
        return MismatchError(self.message, tensor=self.tensor, hint=self.hint)


class JobState:
    """The job's membership and this worker's pending waits.

    ``ready`` is set when all members have joined or the job is already running. ``entered`` is set
    when this rank has been admitted.
    """

    def __init__(self, coordinator_protocol: WorkerProtocol) -> None:
        self.rank = -1
        self.ranks: tuple[int, ...] = ()
        self.size = 0  # number of workers; this rank counts also while it waits for admission
        self.roster = JobRanks(0, (), ())
        self.pack_bytes = 0
        self.plan: PlanMessage | None = None  # as the coordinator has sent it
        self.clocks: dict[int, int] = {}  # tensor versions when this rank joined a running job
        self.firings: dict[str, dict[int, int]] = {}  # by optimizer, merged over the ranks (V4)
        self.failure: GradsumError | None = None
        self.expiry = ""  # why all ranks stop at this fence, after waiting for more (E12)
        self.wait_reason = ""  # what the coordinator last said that it waits for
        self.closed = False
        self.is_closing = False  # the coordinator is about to stop
        self.joining = False  # from the call of join() until this rank contributes again
        self.called = time.monotonic()  # when a training thread last called gradsum
        self.declared_node = 0  # the ranks of this rank's node, once it has called init_node_group
        self.script_timeout = 0.0  # the longest one that the script has given to a process group
        self.is_newcomer: bool | None = None  # in its first step after joining; None if it began
        self.is_signaled = False  # the script's own handler has received SIGTERM
        self.quiet = self.still = 0.0  # seconds without progress; see session/activity.py
        self.awaits: int | None = None  # the rank that this one stands by for
        self._blocked: dict[object, float] = {}  # since when each wait for other ranks has lasted
        self.gathered: tuple[int, ...] = ()  # the ranks that took part in the last gather
        self.summed: Iterable[int] = ()  # the ranks of the plan under which the last sum has ended
        self.notes: dict[str, Any] = {}  # for ``gradsum status``
        self.hangs = HangNotes()
        self.waited = WaitTimer(time.monotonic)
        self.step_gate = StepGate()
        self.ready = threading.Event()
        self.entered = threading.Event()
        self.ended = threading.Event()
        self.handles: set[Handle] = set()
        self.one_hop: dict[Op, None] = {}  # the pending sums that no server sees, oldest first
        self._futures: set[Future] = set()
        self.refusals: dict[str, GradsumError] = {}  # by tensor name
        self.abandoned: list[Abandon] = []
        self._coordinator_protocol = coordinator_protocol

    @property
    def least(self) -> int:
        """The minimum number of workers of an elastic job, or 0 if the job is not elastic."""
        welcome = self._coordinator_protocol.welcome
        return 0 if welcome is None else welcome.least

    @property
    def elastic(self) -> bool:
        """Whether the job can continue after it has lost workers."""
        return self.least > 0

    @property
    def outside(self) -> bool:
        """Whether this rank waits for admission to a running job."""
        welcome = self._coordinator_protocol.welcome
        return welcome is not None and welcome.late and not self.entered.is_set()

    # -- updates from the coordinator ---------------------------------------------------------

    def adopt(self, plan: PlanMessage) -> None:
        """Update rank and membership from a new plan, and wake threads that wait for admission."""
        if self._coordinator_protocol.welcome is not None:
            self.rank = self._coordinator_protocol.welcome.rank
        self.ranks = tuple(rank for rank, _ in plan.members)
        self.plan = plan
        self.size = len(self.ranks)
        # Ranks pass an immediate fence at different points of the program, so it must not show.
        if (plan.fence != self.roster.fence and plan.step != IMMEDIATE) or not self.roster.ranks:
            self.roster = JobRanks(plan.fence, self.ranks, plan.joined)
        if self.outside:
            self.clocks = dict(plan.versions)
            self.step_gate.begin(plan.step)
        if not self.ready.is_set():
            self.pack_bytes = plan.pack_bytes
        self.ready.set()
        self.entered.set()

    def record_late_join(self, rank: int, size: int = 1) -> None:
        """Set a provisional rank and world size while waiting for admission to a running job.

        The script may build its model in the meantime, which can require ``rank < size``.
        """
        self.rank, self.ranks, self.size = rank, (rank,), max(size, rank + 1)
        self.ready.set()

    def mark_left(self) -> None:
        """Wake waiting threads because this rank has left, or the job ended before admitting it."""
        self.entered.set()
        self.step_gate.release()
        for future in () if self.closed else list(self._futures):
            future.reject(_over())

    def set_wait_reason(self, text: str) -> None:
        """Record which members the coordinator is waiting for, to include in timeout errors."""
        self.wait_reason = text
        for future in list(self._futures):
            future.awaited = text

    def refuse(self, name: str, error: GradsumError) -> None:
        """Make later operations on a tensor fail because ranks registered it differently (I1)."""
        self.refusals[name] = error

    def refused(self, name: str) -> GradsumError | None:
        """Return the error with which operations on this tensor fail, if any."""
        error = self.failure or self.refusals.get(name)
        for each in self.abandoned:
            if name.startswith(each.prefixes):
                return error or each.error
        return error

    def idle_for(self, now: float) -> float:
        """Return seconds since a training thread last called gradsum."""
        return max(now - self.called, 0.0)

    def blocked_for(self, now: float) -> float:
        """Return the seconds of the oldest ``record_wait`` in progress, or 0."""
        return max(now - min(list(self._blocked.values()), default=now), 0.0)

    # -- waits --------------------------------------------------------------------------------

    @contextlib.contextmanager
    def record_wait(self, rank: int | None = None) -> Iterator[None]:
        """Report that the block waits for the job or for ``rank``, whose node may hang (E11)."""
        key, before = object(), self.awaits
        self._blocked[key] = time.monotonic()
        if rank is not None:
            self.awaits = rank
        try:
            yield
        finally:
            del self._blocked[key]
            if rank is not None:
                self.awaits = before

    def create_future(self, what: str) -> Future:
        """Create a future that is rejected if the job fails. ``what`` describes it in errors."""
        future = Future(what)
        self._futures.add(future)
        return future

    def wait(self, future: Future, limit: float) -> Any:
        """Return a future's result. Raise its error, or StallTimeout after ``limit`` seconds."""
        if self.failure is not None:  # the failure happened before the future was made
            future.reject(self.failure)
        elif self._coordinator_protocol.gone and not self.closed:
            future.reject(_over())
        try:
            with self.record_wait():
                return future.wait(limit)
        finally:
            if future.done():  # else the caller may wait again
                self._futures.discard(future)

    def track_one_hop(self, op: Op) -> None:
        """Track a sum that another thread runs, so that it is reported and ends with the job."""
        self.called = op.since = time.monotonic()
        self.one_hop[op] = None
        self.handles.add(handle := op.handle)
        if error := self.refused(op.name):  # the job may have failed before the handle was added
            self.finish(handle, error)

    def finish(self, handle: Handle, error: GradsumError | None = None) -> None:
        """Complete a handle, or fail it with ``error``, and stop tracking it."""
        self.handles.discard(handle)
        handle.finish(error)

    def fail(self, error: GradsumError) -> None:
        """Mark the job as failed and wake all waiting threads. Only the first error is kept."""
        if self.failure is None:
            self.failure = error
        self.abort_waits(error)

    def abort_waits(self, error: GradsumError) -> None:
        """Fail all pending handles and futures with ``error``, and wake all waiting threads."""
        for handle in list(self.handles):
            self.finish(handle, error)
        for future in list(self._futures):
            future.reject(error)
        self.ended.set()
        self.ready.set()
        self.entered.set()
        self.step_gate.release()


def _over() -> UsageError:
    return UsageError("the call cannot complete because the job is over for this rank")

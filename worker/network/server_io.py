"""ServerIO: connects the protocol's core with the training threads and the servers.

It passes tensors to the core, writes sums to them, and completes their handles. The core and
its connections are created at the first event, which follows the coordinator's welcome. Used
by the I/O thread only.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection
from typing import Any, cast

from gradsum.errors import ProtocolError
from gradsum.proto.control import Gather
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.dialer import Dialer
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.running_values import FINDING, NOTICE, RECEIPT
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.scheduler.transfer.queue_presets import SCHEDULES
from gradsum.settings.table import Settings
from gradsum.system import machine_limits
from gradsum.worker.network.completions import Completions
from gradsum.worker.network.job_state import DriftError, JobState
from gradsum.worker.network.recorder import Recorder
from gradsum.worker.network.server_connections import ServerConnections
from gradsum.worker.network.timeline import Timeline
from gradsum.worker.protocol import events as protocol
from gradsum.worker.protocol.coordinator_protocol import WorkerProtocol
from gradsum.worker.protocol.core import Core
from gradsum.worker.protocol.transfers import Op, PartlyReady

log = logging.getLogger("gradsum.worker")


class StagedOps:
    """Operations whose input is still being copied from a device.

    ``Ready`` objects whose ``stream`` is the same object complete in order, so only the first
    pending one is queried. Those without that attribute are queried individually.
    """

    def __init__(self) -> None:
        self._queues: dict[int, deque[Op]] = {}

    def __bool__(self) -> bool:
        return bool(self._queues)

    def add(self, op: Op) -> None:
        """Queue an operation until its copy from the device completes, in stream order."""
        stream = getattr(op.ready, "stream", None)
        self._queues.setdefault(id(op.ready if stream is None else stream), deque()).append(op)

    def discard(self, prefixes: tuple[str, ...]) -> None:
        """Forget the operations whose names have one of these prefixes."""
        for stream, queue in list(self._queues.items()):
            self._queues[stream] = deque(op for op in queue if not op.name.startswith(prefixes))
            if not self._queues[stream]:
                del self._queues[stream]

    def pop_ready(self) -> list[Op]:
        """Remove and return the operations whose input has been copied to the host."""
        found = []
        for stream, queue in list(self._queues.items()):
            while queue and ((ready := queue[0].ready) is None or ready.done()):
                found.append(queue.popleft())
            if not queue:
                del self._queues[stream]
        return found

    def list_advances(self) -> list[protocol.Staged]:
        """Return an event for each unfinished copy of which further bytes have reached the host."""
        found = []
        for queue in self._queues.values():
            op = queue[0]
            if hasattr(op.ready, "count_ready"):  # isinstance() with a protocol class is slow
                nbytes = cast(PartlyReady, op.ready).count_ready()
                if nbytes > op.staged:
                    found.append(protocol.Staged(op, nbytes))
        return found


class ServerIO:
    """Passes events to the protocol core and executes the resulting actions.

    ``staged`` holds the operations whose input is still being copied from a device. ``outcomes``
    holds the finished ones whose sums the next poll writes, and the work that sinks have returned.
    """

    def __init__(
        self,
        settings: Settings,
        dialer: Dialer,
        memory: SharedMemory,
        coordinator_protocol: WorkerProtocol,
        job: JobState,
        completions: Completions,
        recorder: Recorder,
        timeline: Timeline | None,
    ) -> None:
        self.core: Core | None = None
        self.servers: ServerConnections | None = None
        self.staged = StagedOps()
        self._settings = settings
        self.outcomes: deque[protocol.Complete | protocol.Fail | Callable[[], None]] = deque()
        self._dialer = dialer
        self._poller = dialer.poller
        self._defer_writes = dialer.poller.defer_writes  # for speed, looked up only once
        self._memory_limit = machine_limits.memory().total // max(settings.local_size, 1)
        self._memory = memory
        self._coordinator_protocol = coordinator_protocol
        self._job = job
        self._completions = completions
        self._recorder = recorder
        self._timeline = timeline

    @property
    def plan(self) -> Plan | None:
        """The job's current plan, which lists its members and how tensors are sliced."""
        return None if self.core is None else self.core.plan

    def submit(self, op: Op, now: float) -> None:
        """Start a sum or broadcast, or fail it if the job or its tensor has already failed."""
        error = self._job.refused(op.name)
        if error is None:
            self.feed(protocol.Submit(op), now)
            if op.ready is not None:
                self.staged.add(op)
        else:
            self._job.finish(op.handle, error)

    def abandon(self, event: protocol.Abandon, now: float) -> None:
        """Fail the pending and later sums of some names, and write no more to their tensors."""
        self._job.abandoned.append(event)
        self.staged.discard(event.prefixes)
        self.feed(event, now)

    def turn(self, events: Collection[Any], now: float) -> None:
        """Process completed device copies, and messages on the readable sockets in ``events``."""
        if self.staged:
            for op in self.staged.pop_ready():
                self.feed(protocol.Staged(op), now)
            for advance in self.staged.list_advances():
                self.feed(advance, now)
        if self.servers is not None:
            self.servers.turn(events, now)

    def adopt(self, plan: Plan, now: float) -> bool:
        """Switch tensor transfers to a new plan. Return False if it was already known."""
        fresh = self.plan is None or plan.epoch > self.plan.epoch
        self.feed(protocol.Adopt(plan), now)
        return fresh

    def describe(self) -> dict[str, Any]:
        """Return connection statistics, for ``gradsum status``."""
        return {"links": {}} if self.servers is None else self.servers.describe()

    def write_receipt(self) -> tuple[Gather, ...]:
        """Return the notice, if one is needed, that precedes this rank's departure (R6)."""
        receipt = None if self.core is None else self.core.audit.write_receipt()
        return () if receipt is None else (Gather(0, RECEIPT, NOTICE, receipt),)

    # -- the core -----------------------------------------------------------------------------

    def feed(self, event: Any, now: float) -> None:
        """Pass an event to the transfer state machine, and execute the actions that it returns."""
        actions = (self.core or self._begin()).step(event, now)
        self._recorder.record_event(event, actions)
        for action in actions:  # for speed, types are compared instead of using ``match``
            if type(action) is protocol.Deliver:
                sink, offset, payload = action.sink, action.offset, action.payload
                work = self._defer_writes(
                    sink.write, offset, payload, action.members, action.exponent
                )
                if work is not None:
                    self.outcomes.append(work)
            elif type(action) is protocol.Complete or type(action) is protocol.Fail:
                self.outcomes.append(action)
                self.report_outcomes()
            elif type(action) is protocol.FetchPlan:
                self._coordinator_protocol.fetch(action.start, now)
            elif type(action) is protocol.Reconnect and self.servers is not None:
                self.servers.reconnect(action, now)
            elif type(action) is protocol.LostPushes:
                self._report_lost_pushes(action)

    def _report_lost_pushes(self, loss: protocol.LostPushes) -> None:
        """Tell the coordinator. A certain loss fails the job, and a possible one only warns."""
        self._coordinator_protocol.outbox.append(Gather(0, FINDING, NOTICE, loss.text.encode()))
        if loss.is_certain:
            raise DriftError(loss.text)
        log.warning("%s", loss.text)

    def report_outcomes(self) -> None:
        """Complete or fail the handles of finished operations, unless sums remain to be written.

        Until then callers neither read the memory nor push it again. The work of sinks reads that
        memory, so it waits too.
        """
        while self.outcomes and self._poller.finish_writes():
            action = self.outcomes.popleft()
            if type(action) is protocol.Complete:
                if (plan := self.plan) is not None:
                    self._job.summed = plan.members
                self._completions.complete(action.op)
            elif type(action) is protocol.Fail:
                self._job.finish(action.op.handle, action.error)
            elif callable(action):
                self._completions.submit(action)

    def _begin(self) -> Core:
        welcome, settings = self._coordinator_protocol.welcome, self._settings
        if welcome is None:
            raise ProtocolError("the coordinator has sent a plan before its welcome")
        if self._timeline is not None:
            self._timeline.trace.number = welcome.rank
        self.core = Core(
            welcome.rank,
            bounds=Bounds(settings.credit_bytes, memory=self._memory_limit),
            heartbeat=settings.heartbeat,
            allocate=self._memory.allocate,
            schedule=SCHEDULES[settings.schedule],
        )
        self.servers = ServerConnections(
            self.core,
            welcome,
            settings,
            self._dialer,
            self._memory,
            self.feed,
            self._timeline,
            self._recorder.record_frames,
        )
        return self.core

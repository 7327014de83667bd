"""The networked session: a worker's membership of a job, for the code above it.

All methods are thread-safe; the I/O thread owns the sockets. Every wait has a timeout, and if the
job fails, every call raises the same error.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Self

from gradsum.errors import ConfigError, GradsumError, UsageError
from gradsum.proto import control
from gradsum.proto.address import parse_addresses
from gradsum.proto.plans import PlanMessage
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.scheduler.plan import slicing
from gradsum.scheduler.plan.table import Table
from gradsum.settings.node_files import FAILOVER_VARIABLE
from gradsum.settings.table import Settings
from gradsum.tracing.trace import Trace
from gradsum.worker.features.local_remedies import SAME_WORKERS
from gradsum.worker.interfaces import JobRanks
from gradsum.worker.network.io_thread import IOThread
from gradsum.worker.network.job_state import JobState
from gradsum.worker.network.timeline import Timeline
from gradsum.worker.protocol.coordinator_protocol import WorkerProtocol
from gradsum.worker.session.activity import ActivityMonitor
from gradsum.worker.session.call_rules import CallRules
from gradsum.worker.session.drain import Drain
from gradsum.worker.session.exit_report import exit_report
from gradsum.worker.session.fence_points import FencePoints
from gradsum.worker.session.gathers import Gathers
from gradsum.worker.session.hello import create_hello
from gradsum.worker.session.job_description import require_applied
from gradsum.worker.session.lifetime import Lifetime
from gradsum.worker.session.reports import Reports
from gradsum.worker.session.requests import Requests
from gradsum.worker.session.route_requests import RouteRequests
from gradsum.worker.session.sums import Sums
from gradsum.worker.session.uneven_inputs import UnevenInputs
from gradsum.worker.session.waits import Waits


class Session:
    """A worker's connection to a job. Create it with ``Session.open``.

    Each of a session's jobs has an object of its own. This class connects them, offers their
    methods under the names of worker/interfaces.py, and describes the job.
    """

    alone = False
    has_coordinator = True

    def __init__(self, settings: Settings) -> None:
        if settings.coordinator is None:
            raise ConfigError(
                "cannot join a job: no coordinator address is set",
                hint="set GRADSUM_COORDINATOR=HOST:PORT, or start with: gradsum launch",
            )
        addresses = parse_addresses(settings.coordinator, "coordinator")
        self.local_rank = settings.local_rank
        self.local_size = settings.local_size
        self.trace = Trace.of(settings.trace, "worker")
        self.timeline = None if self.trace is None else Timeline(self.trace)
        self.memory = SharedMemory(settings.transport != "tcp")
        self.protocol = WorkerProtocol(
            create_hello(settings, self.memory),
            ",".join(map(str, addresses)),
            settings.connect_timeout,
            settings.suspect,
            settings.request_timeout,
            outlasts_outages=settings.extend_lease
            or settings.origin("request_timeout") == "default",
            is_drop_in=settings.drop_in,
            has_failover=FAILOVER_VARIABLE in os.environ,
        )
        self.job = JobState(self.protocol)
        self.protocol.extends_lease = settings.extend_lease
        self.io_thread = IOThread(
            settings, self.job, self.protocol, addresses, self.memory, self.timeline
        )
        exit_report.begin()
        self.notes = self.job.notes
        self.hangs = self.job.hangs
        self.keeps_sparse = False
        self._lock = threading.Lock()
        self._groups = 0
        self._speed = PushSpeed()
        self._create_parts(settings)
        self._offer_methods()

    def _create_parts(self, settings: Settings) -> None:
        job = self.job
        self._waits = Waits()
        self._rules = CallRules(job)
        self.drain = Drain(job, lambda tag, value: self._gathers.gather(tag, value), settings)
        lifetime = Lifetime(settings, self.protocol, job, self.io_thread, self.drain, self.timeline)
        requests = Requests(lifetime)
        activity = ActivityMonitor(job, settings.stall_timeout)
        self._lifetime = lifetime
        self.routes = RouteRequests(
            settings, job, self.io_thread, requests.send, requests.wait_for_reply
        )
        self._gathers: Gathers = Gathers(lifetime, requests, self._rules, self._waits)
        self._sums = Sums(
            lifetime, requests, self._rules, self.routes, self._waits, lambda: self.group_obstacle
        )
        self._fence_points = FencePoints(lifetime, self._gathers, self.drain, activity)
        self._uneven_inputs = UnevenInputs(
            lifetime, requests, self._rules, self._gathers, self._sums, self._waits
        )
        self._reports = Reports(lifetime, activity)

    def _offer_methods(self) -> None:
        """Bind the parts' methods directly, so that a sum pays for no further call."""
        self.connect = self._lifetime.connect
        self.check = self._lifetime.check
        self.abort = self._lifetime.abort
        self.close = self._lifetime.close
        self.wait_until = self._lifetime.wait_until

        self.register = self._sums.register
        self.submit = self._sums.submit
        self.submit_packed = self._sums.submit_packed
        self.excuse_lost_pushes = self._sums.excuse_lost_pushes
        self.find_wait = self._sums.find_wait

        self.turns = self._gathers.turns
        self.gather = self._gathers.gather
        self.gather_async = self._gathers.gather_async
        self.barrier = self._gathers.barrier
        self.counters = self._gathers.counters
        self.raise_counters = self._gathers.raise_counters

        self.mark_step = self._fence_points.mark_step
        self.loop = self._fence_points.loop
        self.enter = self._fence_points.enter
        self.pass_fence_point = self._fence_points.pass_fence_point
        self.align_steps = self._fence_points.align_steps
        self.leave_soon = self._fence_points.leave_soon

        self.join = self._uneven_inputs.join
        self.reopen = self._uneven_inputs.reopen
        self.refuse_sums = self._uneven_inputs.refuse_sums

        self.declare_node = self._reports.declare_node
        self.declare_timeout = self._reports.declare_timeout
        self.declare_newcomer = self._reports.declare_newcomer
        self.mark_active = self._reports.mark_active
        self.report_window = self._reports.report_window
        self.firings = self._reports.firings
        self.report_fingerprints = self._reports.report_fingerprints

    @classmethod
    def open(cls, settings: Settings, timeout: float = 0.0) -> Self:
        """Join the job, blocking until all members have joined.

        ``timeout`` is that of ``init_process_group``, if the script has given one.
        Raises Unreachable, Refused or StallTimeout, naming the address or the missing members.
        """
        session = cls(settings)
        session.declare_timeout(timeout)
        session.connect()
        session._check_settings()
        return session

    def _check_settings(self) -> None:
        """End the job if it has begun without a setting that this worker has given."""
        welcome = self.protocol.welcome
        core = self.io_thread.core
        if welcome is None or core is None or core.plan is None:  # it is not in a plan yet
            return
        try:
            require_applied(self.settings, welcome, core.plan.message)
        except ConfigError as error:
            self.abort(error.message)
            raise

    @property
    def settings(self) -> Settings:
        return self._lifetime.settings

    @settings.setter
    def settings(self, settings: Settings) -> None:
        self._lifetime.settings = settings

    @property
    def solo(self) -> Callable[[str], None] | None:
        return self._rules.solo

    @solo.setter
    def solo(self, check: Callable[[str], None] | None) -> None:
        self._rules.solo = check

    @property
    def joined(self) -> bool:
        return self._rules.joined

    @property
    def are_steps_aligned(self) -> bool:
        return self._fence_points.are_aligned

    def abandon_sums(
        self, prefixes: tuple[str, ...], error: GradsumError, *, were_steps: bool
    ) -> None:
        if were_steps:
            self._fence_points.are_aligned = False
        self._sums.abandon(prefixes, error)

    def fail(self, error: GradsumError) -> None:
        self.io_thread.fail(error)

    def submit_together(self) -> AbstractContextManager[None]:
        return self.io_thread.submit_together()

    def transports(self) -> dict[int, str]:
        return self.io_thread.transports()

    def buffer(self, nbytes: int) -> memoryview:
        return self.memory.allocate(nbytes)

    @property
    def failure(self) -> GradsumError | None:
        return self.job.failure

    @property
    def is_cut_off(self) -> bool:
        if self.protocol.unreachable:
            return True
        return not self.job.closed and self.protocol.has_timed_out(time.monotonic())

    @property
    def has_overslept(self) -> bool:
        return time.monotonic() - self.protocol.next_deadline() > self.settings.lease

    def request_flight_record(self, reason: str) -> None:
        """Ask the I/O thread to dump its recent protocol events to a file within a second.

        Safe in signal handlers.
        """
        self.io_thread.recorder.ask(reason)

    def owes(self, need: tuple[Any, ...]) -> bool:
        if self.joined:
            return False
        match need:
            case "gather", tag, turn:
                return bool(self.turns.get(tag, 0) < turn)
            case "push", keys, version:
                return not self._waits.has_pushed(keys, version)
        return need == ("join",)

    @property
    def rank(self) -> int:
        return self.job.rank

    @property
    def ranks(self) -> tuple[int, ...]:
        return self.job.ranks

    @property
    def size(self) -> int:
        return self.job.size

    @property
    def roster(self) -> JobRanks:
        return self.job.roster

    @property
    def pack_bytes(self) -> int:
        return self.job.pack_bytes

    @property
    def elastic(self) -> bool:
        return self.job.elastic

    @property
    def outside(self) -> bool:
        return self.job.outside

    @property
    def min_workers(self) -> int:
        return self.job.least

    @property
    def welcome(self) -> control.Welcome | None:
        return self.protocol.welcome

    @property
    def departed(self) -> frozenset[int]:
        return self.protocol.left

    @property
    def places(self) -> int:
        return self.protocol.welcome.places if self.protocol.welcome else 0

    @property
    def node_size(self) -> int:
        return self.protocol.welcome.node_size if self.protocol.welcome else 0

    def wait_for_end(self) -> GradsumError | None:
        self.job.ended.wait()
        return self.job.failure

    @property
    def layout(self) -> slicing.Layout | None:
        core = self.io_thread.core
        return None if core is None else core.operations.layout

    def begun(self, key: int) -> int:
        return self.job.clocks.get(key, 0)

    def next_group(self, kind: str = "opt") -> str:
        with self._lock:
            self._groups += 1
            return f"{kind}{self._groups - 1}"

    def speed(self) -> tuple[int, float]:
        core = self.io_thread.core
        return self._speed.since(0 if core is None else core.links.plain_bytes_sent)

    @property
    def sharing(self) -> bool:
        return self.memory.active

    @property
    def relayed(self) -> bool:
        return self.io_thread.relayed

    @property
    def deterministic(self) -> bool:
        plan = None if self.io_thread.core is None else self.io_thread.core.plan
        return plan is not None and plan.message.deterministic

    @property
    def group_obstacle(self) -> str:
        if self.keeps_sparse:
            return "omit sparse_gradients"
        if self.elastic:
            return "" if self.job.declared_node else "call gradsum.torch.init_node_group()"
        plan = None if self.io_thread.core is None else self.io_thread.core.plan
        machines = () if plan is None or self.settings.site else plan.message.machines
        rows = {machine.ranks for machine in machines}  # those with a relay
        is_even = self.size % self.local_size == 0
        if rows:
            is_even = all(len(row) * len(rows) == self.size for row in rows)
        return "" if is_even else SAME_WORKERS

    def read_plan(self) -> tuple[PlanMessage, Table]:
        plan, core = self.job.plan, self.io_thread.core
        if plan is None or core is None:
            raise UsageError("this rank has no plan yet", hint="call gradsum.init() first")
        return plan, core.table

    @property
    def closed(self) -> bool:
        return self.job.closed


class PushSpeed:
    """Measures the push throughput between consecutive calls."""

    def __init__(self) -> None:
        self._then = 0.0
        self._before = 0

    def since(self, pushed: int) -> tuple[int, float]:
        """Return the Unix time in ms and the MB/s since the last call, given all bytes pushed."""
        now = time.monotonic()
        seconds = max(now - self._then, 1e-9) if self._then else float("inf")
        rate = (pushed - self._before) / seconds / 1e6
        self._then, self._before = now, pushed
        return int(time.time() * 1000), rate

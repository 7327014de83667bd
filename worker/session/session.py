"""The networked session: joins a job, submits tensors, queries the coordinator and leaves.

All methods are thread-safe; the I/O thread owns the sockets. Every wait has a timeout, and if the
job fails, every call raises the same error.
"""

from __future__ import annotations

import logging
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, Final, NoReturn, Self

from gradsum.errors import ConfigError, GradsumError, Refused, StallTimeout, UsageError
from gradsum.proto import control
from gradsum.proto.address import parse_addresses
from gradsum.proto.codec import pack, unpack
from gradsum.proto.codings.names import form_of
from gradsum.proto.limits import MAX_CONTROL, MAX_GATHER, MAX_TIMEOUT, PROTOCOL
from gradsum.proto.plans import PlanMessage
from gradsum.proto.shm.segment import machine
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.liveness import new_name
from gradsum.scheduler.coordinator.members import reopening
from gradsum.scheduler.coordinator.members.admission import AWAITS_LEASE
from gradsum.scheduler.coordinator.members.silent_job import AWAITS_SILENT_JOB
from gradsum.scheduler.plan import slicing
from gradsum.scheduler.plan.policy import STATE, SUM, validate_policy
from gradsum.scheduler.plan.table import Table, TensorSpec, require_own_spec
from gradsum.settings.leader_notes import LeaderNotes
from gradsum.settings.node_files import FAILOVER_VARIABLE
from gradsum.settings.table import Settings
from gradsum.tracing.trace import Trace
from gradsum.worker.features.local_remedies import SAME_WORKERS, advise_local
from gradsum.worker.features.site_limits import require_site_support
from gradsum.worker.interfaces import JobRanks, Wait
from gradsum.worker.network.io_thread import Condition, IOThread
from gradsum.worker.network.job_state import DriftError, JobState
from gradsum.worker.network.timeline import Timeline, make_handle
from gradsum.worker.protocol.coordinator_protocol import WorkerProtocol
from gradsum.worker.protocol.events import Abandon, Join
from gradsum.worker.protocol.handle import Future, Handle
from gradsum.worker.protocol.packed_op import PackedOp
from gradsum.worker.protocol.transfers import NO_KEY, Op, Ready, Sink
from gradsum.worker.session.activity import ActivityMonitor
from gradsum.worker.session.drain import Drain
from gradsum.worker.session.exit_report import exit_report
from gradsum.worker.session.job_description import describe_job, require_applied
from gradsum.worker.session.message_sizes import fit_tag, require_sendable, split_items
from gradsum.worker.session.route_requests import RouteRequests
from gradsum.worker.session.run_id import resolve_run_id
from gradsum.worker.session.waits import Waits, describe_wait

log = logging.getLogger("gradsum.worker")

DRAIN_TIMEOUT: Final = 2.0
"""Seconds that a leaving rank waits for all other ranks to receive its last sums (E6)."""
REGISTER_BATCH: Final = (
    2_000  # tensors in a request, unless they are too long for a control message
)


class Session:
    """A worker's connection to a job.

    Create it with ``Session.open``. See worker/interfaces.py for the methods that are not
    documented here.
    """

    alone = False
    has_coordinator = True
    solo: Callable[[str], None] | None = None

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.local_rank = settings.local_rank
        self.local_size = settings.local_size
        self.joined = False
        self.are_steps_aligned = True  # all ranks are known to count the same fence points
        self._obstacle = ""  # why sums cannot resume after join()
        self.turns: dict[str, int] = {}
        self._pid = os.getpid()
        self._abort_reason = ""
        if settings.coordinator is None:
            raise ConfigError(
                "cannot join a job: no coordinator address is set",
                hint="set GRADSUM_COORDINATOR=HOST:PORT, or start with: gradsum launch",
            )
        addresses = parse_addresses(settings.coordinator, "coordinator")
        here = f"{socket.gethostname()} {machine()}"
        run = resolve_run_id(settings.run, here, settings.connect_timeout)
        trace = Trace.of(settings.trace, "worker")
        self.trace = trace
        self.timeline = None if trace is None else Timeline(trace)
        self.memory = SharedMemory(settings.transport != "tcp")
        hello = control.Hello(
            protocol=PROTOCOL,
            role="worker",
            job=settings.job,
            rank=settings.rank,
            world=settings.world_size,
            host=socket.gethostname(),
            pid=self._pid,
            restart=settings.restart_count,
            data=describe_job(settings).encode(),
            control="",
            token=b"",
            home=self.memory.home,
            launcher=settings.launcher or "",
            machine=machine(),
            pulse=new_name(),
            local=_describe_local(settings),
            run=run,
            unnamed=settings.unnamed,
            node_rank=settings.local_rank % settings.ranks_per_node,
            node_size=settings.ranks_per_node,
            auto_relay=settings.has_auto_relay and not settings.site,
            site=settings.site or "",
        ).with_owner(settings.owner)
        require_sendable(hello, "this worker's job name, rank or world size")
        self.protocol = WorkerProtocol(
            hello,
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
        self.drain = Drain(self.job, self.gather, settings)
        self.routes = RouteRequests(
            settings, self.job, self.io_thread, self._send_request, self._wait_for_reply
        )
        self._lock = threading.Lock()
        self._specs: dict[int, tuple[TensorSpec, tuple[int, int]]] = {}  # with valid push sizes
        self._groups = 0
        self._waits = Waits()
        self._activity = ActivityMonitor(self.job, settings.stall_timeout)
        self._speed = PushSpeed()

    @classmethod
    def open(cls, settings: Settings, timeout: float = 0.0) -> Self:
        """Join the job, blocking until all members have joined.

        ``timeout`` is that of ``init_process_group``, if the script has given one.
        Raises Unreachable, Refused or StallTimeout, naming the address or the missing members.
        """
        session = cls(settings)
        session.declare_timeout(timeout)
        session._connect()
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

    def _connect(self) -> None:
        """Start the I/O thread and block until all members have joined the job."""
        self.io_thread.start()
        asked = self.job.script_timeout
        limit, grace = max(asked, self.settings.start_timeout), 10.0
        if self.settings.drop_in and 0 < asked < limit:
            limit, grace = asked, 2.0  # the service starts at the same time
        if not self.job.ready.wait(limit + grace):
            self.io_thread.stop()
            now = time.monotonic()
            if now - self.protocol.last_heard > self.settings.lease:
                raise self.protocol.describe_timeout(now)
            if self.job.wait_reason.endswith(AWAITS_LEASE):
                raise Refused(
                    self.job.wait_reason.removesuffix(AWAITS_LEASE),
                    peer="coordinator",
                    hint="to replace a silent worker, set start_timeout above the job's lease",
                )
            if self.job.wait_reason.endswith(AWAITS_SILENT_JOB):
                reason = self.job.wait_reason.removesuffix(AWAITS_SILENT_JOB)
                raise Refused(
                    f"the job did not start in {limit:g} s: {reason}",
                    peer="coordinator",
                    hint="start it again, with a start_timeout above reclaim_after",
                )
            raise StallTimeout(
                f"the job did not start in {limit:g} s",
                hint="gradsum status shows who is missing",
            )
        if self.job.failure is not None:
            self._stop()
            raise self.job.failure.renew()

    @property
    def closed(self) -> bool:
        return self.job.closed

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

    def leave_soon(self) -> None:
        """Request to leave the job gracefully, at a step that the coordinator chooses."""
        self.drain.record_signal()
        self.job.step_gate.leave_soon()

    # -- failure and shutdown -----------------------------------------------------------------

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
            self.drain.exit()
        log.info("the job has ended before this rank could join it")
        notes = LeaderNotes(os.environ)
        notes.write_late_arrival(has_successor=self.protocol.has_successor)
        raise SystemExit(0)

    def abort(self, message: str) -> None:
        """Report this process's failure to the coordinator, and close the session."""
        if self.closed or os.getpid() != self._pid:
            return
        self._abort_reason = message
        self.job.closed = True
        if self.job.failure is None:
            self.io_thread.post(lambda now: self._announce_failure(message, now))
        self._stop()

    def _announce_failure(self, message: str, now: float) -> None:
        self.protocol.outbox += self.io_thread.server_io.write_receipt()
        self.io_thread.abort(message, now)

    def fail(self, error: GradsumError) -> None:
        """Have the I/O thread fail the job. ``error`` is raised in waiting threads, not here."""
        self.io_thread.fail(error)

    def close(self) -> None:
        """Leave the job gracefully (E6). Later calls do nothing."""
        if self.closed or os.getpid() != self._pid:
            return
        self.job.closed = True
        exit_report.record_close()
        if self.job.failure is None:
            self.drain.close()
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
        protocol, settings = self.protocol, self.settings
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

    # -- waiting ------------------------------------------------------------------------------

    def _call(self, message: Any, what: str) -> Any:
        """Send a request to the coordinator, wait for the reply and return it."""
        return self._wait_for_reply(self._send_request(message, what), self.settings.stall_timeout)

    def _send_request(self, message: Any, what: str) -> Future:
        """Send a request to the coordinator and return a future for the reply."""
        require_sendable(message, what)
        future = self.job.create_future(what)
        self.io_thread.post(lambda now: self.protocol.ask(message, future, now))
        return future

    def _wait_for_reply(self, future: Future, limit: float) -> Any:
        """Wait up to ``limit`` seconds for the coordinator's reply.

        Raise the job's error if it failed.
        """
        try:
            return self.job.wait(future, limit)
        except GradsumError:
            self.check()
            raise

    def wait_until(self, condition: Condition, limit: float, what: str) -> None:
        """Block until the I/O thread finds ``condition`` true of the transfer state machine."""
        future = self.job.create_future(what)
        self.io_thread.watch(condition, future)
        self.job.wait(future, limit)

    def find_wait(self, threads: Sequence[int]) -> Wait | None:
        for thread in threads:
            if wait := self._waits.requests.get(thread):
                return wait
            if (op := self.job.waited.blocked.get(thread)) is not None and op.key != NO_KEY:
                return describe_wait(op, self._specs[op.key][0], self.ranks)
        return None

    def owes(self, need: tuple[Any, ...]) -> bool:
        if self.joined:
            return False
        match need:
            case "gather", tag, turn:
                return bool(self.turns.get(tag, 0) < turn)
            case "push", keys, version:
                return not self._waits.has_pushed(keys, version)
        return need == ("join",)

    # -- the membership -----------------------------------------------------------------------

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

    def declare_node(self, size: int) -> None:
        self.job.declared_node = size
        if self.elastic:
            self._activity.start()
        self.io_thread.post(self.protocol.send_heartbeat_soon)

    def declare_timeout(self, seconds: float) -> None:
        self.job.script_timeout = max(self.job.script_timeout, float(min(seconds, MAX_TIMEOUT)))

    def declare_newcomer(self, is_new: bool) -> None:
        self.job.is_newcomer = is_new

    def wait_for_end(self) -> GradsumError | None:
        self.job.ended.wait()
        return self.job.failure

    # -- tensors ------------------------------------------------------------------------------

    def register(
        self, specs: Sequence[TensorSpec], group: str = "", pool: tuple[str, int] = ("", 0)
    ) -> list[int]:
        """Register tensors with the coordinator and return their keys. Blocks for the reply.

        Raises MismatchError if ranks disagree, or NotBuilt if a policy is unsupported.
        """
        self.check()
        relayed = self.relayed
        may_group = relayed and not self.group_obstacle
        for spec in specs:
            require_valid(spec, relayed, self.settings.site, may_group=may_group)
        keys: list[int] = []
        starts = range(0, max(len(specs), 1), REGISTER_BATCH)
        batches = (tuple(specs[start : start + REGISTER_BATCH]) for start in starts)
        parts = [part for batch in batches for part in split_items(batch)]
        for number, part in enumerate(parts, 1):
            message = control.Register(0, group, part, number == len(parts), pool)
            keys += self._call(message, f"registering {len(part)} tensors")
        if not self.joined:
            self.routes.prepare_for(specs)
        with self._lock:
            for key, spec in zip(keys, specs, strict=True):
                self._specs[key] = spec, (spec.nbytes, spec.held)
        return keys

    def submit(
        self,
        key: int,
        version: int,
        source: memoryview | None,
        sink: Sink | None,
        priority: int = 0,
        ready: Ready | None = None,
    ) -> Handle:
        """Start an asynchronous sum or broadcast of a tensor and return its handle.

        ``source`` must stay valid and unchanged until the handle is done. Raises UsageError if its
        size differs from the registered one.
        """
        spec, sizes = self._specs[key]
        if source is not None and source.nbytes not in sizes:
            raise UsageError(
                f"the pushed buffer has the wrong size for tensor {spec.name!r}: {source.nbytes} "
                f"bytes given, {spec.nbytes} registered",
                tensor=spec.name,
            )
        self._waits.pushed[key] = version
        return self._start(Op(key, spec.name, version, source, sink, priority, None, ready), spec)

    def abandon_sums(
        self, prefixes: tuple[str, ...], error: GradsumError, *, were_steps: bool
    ) -> None:
        if were_steps:
            self.are_steps_aligned = False
        if self.closed or self.job.failure is not None or os.getpid() != self._pid:
            return
        self.io_thread.post(partial(self.io_thread.server_io.abandon, Abandon(prefixes, error)))
        self.io_thread.withdraw_from_fence()
        limit = self.settings.shutdown_timeout
        with suppress(GradsumError):  # the job has ended, and with it these sums
            self.wait_until(lambda core: True, limit, "abandoning sums")
            self.io_thread.completions.drain(limit)

    def align_steps(self) -> None:
        """Give all ranks the highest count of fence points, and count them again. Collective."""
        gate = self.job.step_gate
        highest = max(self.gather("steps after an abort", gate.step).values())
        gate.raise_counters(gate.counters() | {"step": highest})
        self.are_steps_aligned = True

    def submit_together(self) -> AbstractContextManager[None]:
        return self.io_thread.submit_together()

    def excuse_lost_pushes(self, key: int) -> None:
        if (core := self.io_thread.core) is not None:
            core.audit.excused.add(key)

    @property
    def layout(self) -> slicing.Layout | None:
        core = self.io_thread.core
        return None if core is None else core.operations.layout

    def submit_packed(
        self,
        tensors: tuple[slicing.UnitMember, ...],
        pushed: int,
        version: int,
        source: memoryview | None,
        sink: Sink | None,
        priority: int = 0,
        ready: Ready | None = None,
    ) -> Handle:
        if self.job.refusals:  # the I/O thread checks only the first name
            for tensor in tensors:
                if error := self.job.refused(self._specs[tensor.key][0].name):
                    raise error.renew()
        spec, _ = self._specs[tensors[0].key]
        op = PackedOp(tensors, pushed, spec.name, version, source, sink, priority, ready)
        self._waits.packed[op.key] = version, tensors
        return self._start(op, spec)

    def _start(self, op: Op, spec: TensorSpec) -> Handle:
        """Pass an operation to the I/O thread and return its handle. Raise if it is not allowed."""
        self.check()
        if self.job.outside:
            self._require_admitted(f"tensor {spec.name!r}")
        if self.solo is not None and spec.policy.op != STATE and spec.policy.ranks != (self.rank,):
            self.solo(f"the collective on tensor {spec.name!r}")
        if self.joined and spec.policy.kind == SUM:
            raise UsageError(
                f"tensor {spec.name!r}: this rank cannot push after calling join()"
                + (f" with {self._obstacle}" if self._obstacle else ""),
                tensor=spec.name,
                hint="sum before join(), or give all ranks the same number of batches and omit it",
            )
        op.is_strict = _is_torch_deterministic()
        job, timeout = self.job, self.settings.stall_timeout
        handle = op.handle = make_handle(op, timeout, self.timeline, job.waited)
        job.called = time.monotonic()
        self.io_thread.submit(op)
        if job.failure is not None:  # the I/O thread may have exited before seeing this handle
            handle.finish(job.failure)
        return handle

    # -- collectives --------------------------------------------------------------------------

    def gather(self, tag: str, value: Any) -> dict[int, Any]:
        tag = fit_tag(tag)
        answer = self.gather_async(tag, value)
        what = "gradsum.barrier()" if tag == "barrier" else f"the gather {tag!r}"
        with self._waits.record(Wait(what, self.ranks, ("gather", tag, self.turns[tag]))):
            return answer(self.settings.stall_timeout)

    def gather_async(self, tag: str, value: Any) -> Callable[[float], dict[int, Any]]:
        self.check()
        tag = fit_tag(tag)
        self._require_admitted(f"gather {tag!r}")
        if self.solo is not None:
            self.solo(f"the collective {tag!r}")
        packed = pack(value)
        if len(packed) > MAX_GATHER:
            raise UsageError(
                f"the value for gather {tag!r} has {len(packed)} bytes, limit {MAX_GATHER}",
                hint="use shorter names, and send large values with broadcast_object()",
            )
        # A refused call must not take a turn, or this rank's later ones would meet no others.
        require_sendable(control.Gather(0, tag, 0, b""), f"gather {tag!r}")
        with self._lock:
            turn = self.turns[tag] = self.turns.get(tag, 0) + 1
        future = self._send_request(control.Gather(0, tag, turn, packed), f"gather {tag!r}")

        def answer(limit: float) -> dict[int, Any]:
            values = self._wait_for_reply(future, limit)
            self.job.gathered = tuple(values)
            return {rank: unpack(raw, tuple_keys=True) for rank, raw in values.items()}

        return answer

    def barrier(self) -> None:
        """Block until all ranks have reached the barrier. Do nothing on a rank not yet admitted."""
        self.check()
        if not self.outside and self.solo is None:
            self.gather("barrier", None)

    def report_window(self, group: str, counts: dict[int, int], order: list[int]) -> None:
        self.check()
        message = control.WindowReport(group, counts, tuple(order))
        require_sendable(message, f"the order of {len(counts)} gradients")
        self.io_thread.post(lambda now: self.protocol.report(message, now))

    def report_fingerprints(self, message: control.Fingerprints) -> None:
        if self.job.failure is None and not self.closed and os.getpid() == self._pid:
            point, model = fit_tag(message.point), fit_tag(message.model)
            messages = [
                message._replace(point=point, model=model, parameters=part)
                for part in split_items(message.parameters)
            ]
            self.io_thread.post(lambda now: self.protocol.outbox.extend(messages))

    def firings(self, group: str) -> dict[int, int] | None:
        self.check()
        return self.job.firings.get(group)

    def mark_active(self) -> None:
        self.job.called = time.monotonic()

    def mark_step(self, *, call: bool = False) -> None:
        """Allow a plan change at the end of a step or, with ``call``, at a blocking collective.

        Collectives do not count in elastic jobs. While ranks may differ in their counts, nothing
        does, and plans change at immediate fences (E10).
        """
        is_fence_point = self.job.step_gate.is_fence_point(call) and self.are_steps_aligned
        if is_fence_point and not (call and self.job.least):
            self.pass_fence_point()
        else:
            self.check()

    def loop(self) -> None:
        self.check()
        self.job.step_gate.loops = True
        self._activity.follow_thread()
        self.drain.watch_signals()

    def enter(self) -> None:
        """Block until this rank is admitted to the running job.

        Raise SystemExit if the job ends first.
        """
        self.loop()
        self.io_thread.post(self.protocol.enter)
        limit = self.settings.start_timeout
        if not self.job.entered.wait(limit):
            hint = "gradsum status shows what the others wait for"
            raise StallTimeout(f"the running job did not admit this rank in {limit:g} s", hint=hint)
        self.check()

    def begun(self, key: int) -> int:
        return self.job.clocks.get(key, 0)

    def pass_fence_point(self) -> None:
        """Mark a point where the plan may change, and block while it does (E1).

        Raises SystemExit if this process was asked to leave. Exiting here is safe, because all its
        sums have arrived (E6).
        """
        self.check()
        self.drain.watch_signals()
        step_gate, now = self.job.step_gate, time.monotonic()
        self.job.called, told, before = now, step_gate.told, self.job.roster.fence
        release = step_gate.arrive(now)
        if release is not None:
            self._wait_at_fence(release)
        elif step_gate.is_asked and not told:
            self.io_thread.post(self.protocol.send_heartbeat_soon)
        self.drain.stop_if_due(now, before, told=told, waited=release is not None)
        if self.job.failure is None:
            exit_report.record_step()

    def _wait_at_fence(self, release: threading.Event) -> None:
        """Pause training until the new plan takes effect, or raise StallTimeout."""
        self.check()  # an earlier failure set a previous event, not this one
        self.io_thread.reach_fence()
        limit = self.settings.stall_timeout
        with self.job.record_wait():
            is_released = release.wait(limit)
        if not is_released:
            raise StallTimeout(
                f"plan change at step {self.job.step_gate.step}: timed out after {limit:g} s",
                hint="all ranks must take the same number of steps; see gradsum status",
            )
        self.io_thread.completions.drain(limit)
        self.check()

    def join(self) -> int:
        """Mark this rank's data as exhausted, wait for all ranks, and return the last one (E7).

        The other ranks continue in the meantime, still dividing by the world size.
        """
        self.check()
        limit = self.settings.stall_timeout
        # An absent rank lets rounds complete beyond the versions that it reports at a fence (E10).
        self.job.joining = True
        self.wait_until(lambda core: core.operations.idle(), limit, "open rounds")
        self.io_thread.completions.drain(limit)
        self.joined = True
        # before any round continues without this rank
        future = self._send_request(control.Joined(0), "join")
        self.io_thread.post(lambda now: self.io_thread.server_io.feed(Join(), now))
        with self._waits.record(Wait("gradsum.join()", self.ranks, ("join",))):
            reply = self._wait_for_reply(future, self.settings.stall_timeout)
        return int(next(iter(reply)))

    def counters(self) -> dict[str, int]:
        with self._lock:
            turns = {f"gather {tag}": turn for tag, turn in self.turns.items()}
        return turns | self.job.step_gate.counters()

    def raise_counters(self, theirs: dict[str, int]) -> None:
        self.job.step_gate.raise_counters(theirs)
        with self._lock:
            for name, turn in theirs.items():
                if (tag := name.removeprefix("gather ")) != name:
                    self.turns[tag] = max(self.turns.get(tag, 0), turn)

    def refuse_sums(self, obstacle: str) -> None:
        self._obstacle = obstacle

    def reopen(self) -> bool:
        """Ask for a plan in which all ranks contribute again, and wait for it (E7).

        ``begun`` then returns the versions from which the tensors continue.
        """
        limit, versions, before = self.settings.stall_timeout, {}, 0

        def read_versions(core: Any) -> bool:
            nonlocal before
            versions.update(core.operations.submitted())
            before = max(self.job.roster.fence, core.plan.message.fence)
            return True

        self.wait_until(read_versions, limit, "the tensors' versions")
        request = reopening.describe(self.job.step_gate.step, versions, before)
        running = any(spec.policy.op == STATE for spec, _ in list(self._specs.values()))
        fits = len(pack(request)) <= min(MAX_GATHER, MAX_CONTROL // (2 * self.size))
        obstacle = "a running value" if running else "" if fits else "so many tensor names"
        seen = self.gather(reopening.REOPEN, obstacle or request)
        self._obstacle = next((answer for answer in seen.values() if isinstance(answer, str)), "")
        if self._obstacle:
            return False

        def has_reopened(core: Any) -> bool:
            plan = core.plan
            if not plan.reopens or plan.message.fence <= before:
                return False
            self.job.clocks = dict(plan.versions)
            return True

        self.wait_until(has_reopened, limit, "the plan that follows join()")
        self.joined = self.job.joining = False
        return True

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

    def buffer(self, nbytes: int) -> memoryview:
        return self.memory.allocate(nbytes)

    def transports(self) -> dict[int, str]:
        return self.io_thread.transports()

    def read_plan(self) -> tuple[PlanMessage, Table]:
        plan, core = self.job.plan, self.io_thread.core
        if plan is None or core is None:
            raise UsageError("this rank has no plan yet", hint="call gradsum.init() first")
        return plan, core.table

    def _require_admitted(self, what: str) -> None:
        if self.job.outside:
            raise UsageError(
                f"{what}: this rank has not been admitted to the running job yet",
                hint="run the training loop with gradsum.State, whose first step admits this rank",
            )


def _describe_local(settings: Settings) -> str:
    """Return ``local`` for a Hello. In a site, ``auto`` waits for the relay too."""
    if settings.local != "auto":
        return settings.local
    return "relay" if settings.site else ""


def require_valid(
    spec: TensorSpec, relayed: bool, site: str | None = None, *, may_group: bool = True
) -> None:
    """Validate a tensor before registration.

    Raise NotBuilt for an unsupported policy, and UsageError for an invalid name or shape or for a
    tensor that cannot be used with relays or in a site. ``may_group`` tells whether the job would
    accept ``GRADSUM_LOCAL=group`` in place of its relays.
    """
    validate_policy(spec.policy, spec.name)
    require_own_spec(spec)
    if site:
        require_site_support(spec, site)
    form = form_of(spec.wire)
    if form is None or not relayed:
        return
    if form.feedback or form.momentum:
        raise UsageError(
            f"tensor {spec.name!r}: compression {spec.wire.rpartition('/')[0]!r} keeps state on "
            "each rank, but relays sum the ranks of each machine first",
            tensor=spec.name,
            hint=advise_local("group" if may_group else "off"),
        )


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


def _is_torch_deterministic() -> bool:
    """Return whether the script has asked torch for reproducible results. It may not use torch."""
    torch = sys.modules.get("torch")
    return torch is not None and torch.are_deterministic_algorithms_enabled()

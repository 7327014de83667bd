"""IOThread: the thread that owns all sockets of a worker.

It sleeps in poll until a socket, the wake-up descriptor or a timer is ready, then lets
CoordinatorHandler and ServerIO process their messages. Other threads pass work to it with ``post``
and never use a socket, since ZeroMQ's sockets belong to one thread. However this thread exits, all
pending operations fail, so that no thread waits indefinitely.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import zmq

from gradsum.errors import GradsumError, ProtocolError
from gradsum.proto.address import Address
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.coordinator_client import CoordinatorClient
from gradsum.proto.transport.dialer import Dialer
from gradsum.proto.transport.keys import find_keys
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.pump import create_poller
from gradsum.proto.transport.slow_paths import warn_of_slow_transfers
from gradsum.proto.transport.sockets import new_context
from gradsum.scheduler.transfer.batching import NO_BATCH
from gradsum.settings.table import Settings
from gradsum.system.payload_threads import count_payload_threads
from gradsum.worker.interfaces import IO_THREAD
from gradsum.worker.network.completions import Completions
from gradsum.worker.network.coordinator_handler import CoordinatorHandler
from gradsum.worker.network.job_state import JobState
from gradsum.worker.network.prober import Prober
from gradsum.worker.network.recorder import Recorder
from gradsum.worker.network.server_io import ServerIO
from gradsum.worker.network.timeline import Timeline
from gradsum.worker.network.watchdog import Watchdog
from gradsum.worker.protocol.coordinator_protocol import WorkerProtocol
from gradsum.worker.protocol.core import Core
from gradsum.worker.protocol.handle import Future
from gradsum.worker.protocol.transfers import Op

DEVICE_POLL_MS: Final = 1
"""Milliseconds between checks of copies from devices, which cannot wake this thread."""

STALL_CHECK_INTERVAL: Final = 0.5
"""Seconds between checks for stalled operations and silent servers."""

PAUSE_THRESHOLD: Final = 1.5
"""Seconds between loop iterations that indicate a pause, since poll returns every second."""

EARLY_STEPS: Final = (8, 4, 2)
"""Steps that are reported without waiting for a heartbeat, so that slices fit the links soon."""

START_CHECK_INTERVAL: Final = 0.1
"""Seconds between checks that a starting thread is still alive."""

_BUG_HINT: Final = "report this as a bug, with the traceback above and the output of gradsum doctor"

Condition = Callable[[Core], bool]

log = logging.getLogger("gradsum.worker")


class IOThread:
    """The worker's network event loop.

    It runs on a daemon thread, so a script can exit without calling ``shutdown()``.
    """

    def __init__(
        self,
        settings: Settings,
        job: JobState,
        coordinator_protocol: WorkerProtocol,
        addresses: tuple[Address, ...],
        memory: SharedMemory,
        timeline: Timeline | None,
    ) -> None:
        """Prepare the thread, which connects to the coordinator at ``addresses`` when started."""
        self._thread = threading.Thread(target=self._run, name=IO_THREAD, daemon=True)
        self._is_running = threading.Event()
        self.recorder = recorder = Recorder("worker", settings.flight)
        self._settings = settings
        self._job = job
        self._coordinator_protocol = coordinator_protocol
        self._addresses = addresses
        self._keys = find_keys(settings, "worker")
        self._memory = memory
        self._inbox: deque[Op | Callable[[float], None]] = deque()
        self._wake_lock = threading.Lock()
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._sleeping = False
        self._batching: set[int] = set()  # the threads in ``submit_together``
        self._stopping = False
        self._context = new_context(settings.io_threads)
        warn_of_slow_transfers(settings)
        threads = count_payload_threads(settings, is_worker=True, is_for_sums=True)
        self._poller = create_poller(self._wake, defers=True, threads=threads)
        self._names = NameLookup(lambda: self.post(self._follow))
        self._dialer = Dialer(self._context, self._poller, self._keys, self._names)
        self.completions = completions = Completions(job, self.fail)
        self.server_io = ServerIO(
            settings,
            self._dialer,
            memory,
            coordinator_protocol,
            job,
            completions,
            recorder,
            timeline,
        )
        self._watchdog = Watchdog(
            settings.stall_warning, recorder, self.server_io, coordinator_protocol, job
        )
        self._prober = Prober(
            settings, self._dialer, lambda result: coordinator_protocol.outbox.append(result)
        )
        self._coordinator = CoordinatorHandler(
            coordinator_protocol,
            job,
            self.server_io,
            self._watchdog,
            self._follow,
            settings.start_timeout,
            settings.drop_in,
            self._prober.start,
            settings.stall_warning,
        )
        self._client: CoordinatorClient | None = None  # created on this thread
        self._watches: list[tuple[Condition, Future]] = []
        self._stall_check_due = 0.0
        self._tick_due = 0.0
        self._at_fence = False
        self._early_steps = list(EARLY_STEPS)
        self._last_turn = time.monotonic()

    @property
    def core(self) -> Core | None:
        """The state machine for tensor transfers, or None until this worker has joined a job."""
        return self.server_io.core

    # -- for other threads --------------------------------------------------------------------

    def start(self) -> None:
        """Start the thread. Raise ProtocolError if it dies before it can report errors itself."""
        self._thread.start()
        while not self._is_running.wait(START_CHECK_INTERVAL):
            if not (self._thread.is_alive() or self._is_running.is_set()):
                self._close()
                raise ProtocolError("gradsum's I/O thread has died at its start", hint=_BUG_HINT)

    def is_alive(self) -> bool:
        """Return whether the thread has started and not yet exited."""
        return self._thread.is_alive()

    def join(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds for the thread to exit, after ``stop``."""
        self._thread.join(timeout)

    def post(self, work: Op | Callable[[float], None]) -> None:
        """Queue a tensor operation or a callback ``work(now)`` for the I/O thread, and wake it."""
        self._inbox.append(work)
        self._wake_up()

    def _wake_up(self) -> None:
        if self._sleeping:
            self._sleeping = False  # one wake-up is enough for all work posted until it is awake
            with self._wake_lock:
                if self._wake >= 0:
                    os.eventfd_write(self._wake, 1)

    def submit(self, op: Op) -> None:
        """Hand a sum or broadcast to the I/O thread. Its handle fails if the thread does."""
        self._job.handles.add(op.handle)
        self._inbox.append(op)
        if threading.get_ident() not in self._batching:
            self._wake_up()

    @contextmanager
    def submit_together(self) -> Iterator[None]:
        """Wake the I/O thread only once for the sums that this thread submits meanwhile."""
        thread = threading.get_ident()
        self._batching.add(thread)
        try:
            yield
        finally:
            self._batching.discard(thread)
            self._wake_up()

    def fail(self, error: GradsumError) -> None:
        """Have the I/O thread fail the job with ``error``."""

        def end(now: float) -> None:
            raise error

        self.post(end)

    def reach_fence(self) -> None:
        """Report that training has paused for a plan change, after the work posted so far."""
        self.post(lambda now: self._coordinator.reach_fence())

    def withdraw_from_fence(self) -> None:
        """Release a thread that has paused for a plan change, which other ranks may never reach."""
        self.post(lambda now: self._coordinator.withdraw_from_fence())

    @property
    def relayed(self) -> bool:
        """Whether this machine's ranks send to a relay, a local process that sums them first.

        A relay that stands by counts too, since it returns before anything depends on it (L6).
        """
        plan = None if self.core is None else self.core.plan
        return plan is not None and (plan.relayed or self._job.rank in plan.message.direct)

    def transports(self) -> dict[int, str]:
        """Return the transport to each server: "shm", "tcp", or "pending" before a handshake."""
        servers = self.server_io.servers
        return {} if servers is None else servers.transports()

    def watch(self, condition: Condition, future: Future) -> None:
        """Have the I/O thread resolve ``future`` once its transfer state meets ``condition``."""
        self.post(lambda now: self._watches.append((condition, future)))

    def stop(self) -> None:
        """Ask the I/O thread to exit after the work posted so far, without waiting for it."""
        self.post(self._halt)

    def _halt(self, now: float) -> None:
        self._stopping = True

    # -- the loop -----------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            self._is_running.set()
            self.completions.start()
            self._client = CoordinatorClient(
                self._coordinator_protocol,
                self._context,
                self._poller,
                self._addresses,
                self._names,
                heartbeat=self._settings.suspect,
                keys=self._keys,
                on_keys=self._dialer.change_keys,
            )
            self._coordinator_protocol.start(time.monotonic())
            try:
                while not self._stopping:
                    self._turn()
            finally:  # no sum may be written once its handle has failed
                self._poller.flush()
                self.server_io.report_outcomes()
        except GradsumError as error:
            self._fail_job(error)
        except BaseException as error:  # other threads wait for this one, so they must be told
            log.exception("the I/O thread has failed")
            text = f"gradsum's I/O thread has failed: {error!r}"
            self._fail_job(ProtocolError(text, hint=_BUG_HINT))
        finally:
            self._close()

    def _fail_job(self, error: GradsumError) -> None:
        """Wake all waiting threads with ``error``, and tell the coordinator."""
        self._watchdog.fail(error)
        self._coordinator_protocol.abort(error.message)

    def _discount_pause(self, seconds: float) -> None:
        """Extend peer timeouts by the time for which this thread was blocked.

        The cause may be a call that held the GIL, or SIGSTOP.
        """
        self._coordinator_protocol.discount_pause(seconds)
        if self.server_io.servers is not None:
            self.server_io.servers.discount_pause(seconds)

    def _turn(self) -> None:
        now, server_io = time.monotonic(), self.server_io
        due = min(self._flush(now), self._tick_due, self._prober.due)
        timeout = math.ceil(max(due - now, 0) * 1000)
        if server_io.staged:
            timeout = min(timeout, DEVICE_POLL_MS)
        batch = NO_BATCH if server_io.servers is None else server_io.servers.batch
        self._sleeping = True  # set before the inbox is checked, so that no work is missed
        events = self._poller.poll(0 if self._inbox or server_io.outcomes else timeout, *batch)
        self._sleeping = False
        now = time.monotonic()
        if now - self._last_turn > PAUSE_THRESHOLD:
            self._discount_pause(now - self._last_turn)
        self._last_turn = now
        if server_io.core is not None and events and self._wake not in events:
            is_awaited = any(self._job.waited.blocked.values())
            server_io.core.links.batcher.record_turn(self._poller.gil_wait, is_awaited)
        server_io.report_outcomes()
        while self._inbox:
            work = self._inbox.popleft()
            if isinstance(work, Op):
                server_io.submit(work, now)
            else:
                work(now)
                self._tick_due = now
        if self._client is not None and self._client.socket in events:
            self._coordinator.receive(self._client, now)
            self._tick_due = now
        server_io.turn(events, now)
        if self._prober.due < math.inf:
            self._prober.turn(events, now)
        if self._early_steps and self._job.step_gate.step >= self._early_steps[-1]:
            self._early_steps.pop()
            if server_io.core is not None and server_io.core.links.is_remote:
                self._coordinator_protocol.send_heartbeat_soon(now)
                self._tick_due = now
        if now >= self._tick_due or self._at_fence:
            self._tick(now)
            self._tick_due = min(self._coordinator.next_deadline(), self._stall_check_due)
            self._at_fence = self._coordinator.at_fence
        if self._watches and not server_io.outcomes:
            self._check_watches()

    def _flush(self, now: float) -> float:
        """Send all pending messages and return the next deadline of the server connections."""
        servers = self.server_io.servers
        due = math.inf if servers is None else servers.flush(now)
        if self._coordinator_protocol.outbox and self._client is not None:
            self._client.flush()
        return due

    def _check_watches(self) -> None:
        core = self.core
        for watch in list(self._watches):
            condition, future = watch
            if future.done() or (core is not None and condition(core)):
                future.resolve(None)
                self._watches.remove(watch)

    def _tick(self, now: float) -> None:
        core, servers = self.core, self.server_io.servers
        self._coordinator.tick(now)
        if reason := self.recorder.asked():
            self._watchdog.write(reason, now)
        if now < self._stall_check_due:
            return
        self._stall_check_due = now + STALL_CHECK_INTERVAL
        self.completions.check_stall(self._settings.stall_timeout, now)
        if core is not None and servers is not None:
            self._coordinator.check_stall(now)
            self._watchdog.check_stalls(core, now)
            servers.follow_addresses(now)

    def _follow(self, now: float) -> None:
        """Reconnect to the coordinator if its host name resolves to a new address."""
        if self._client is not None:
            self._client.follow(now)

    # -- shutdown -----------------------------------------------------------------------------

    def abort(self, message: str, now: float) -> None:
        """Report an error in the user's script to the coordinator, and dump recent events."""
        self._watchdog.write(message, now)
        self._coordinator_protocol.abort(message)

    def _close(self) -> None:
        self.completions.stop()
        if self._client is not None:
            try:
                self._client.flush()
                if self._job.failure is None:  # else a connection may be in mid-message
                    self._flush(time.monotonic())
            except zmq.ZMQError:
                log.debug("the last messages could not be sent")
            self._client.close(linger_ms=0 if self._coordinator_protocol.unreachable else 1_000)
        if self.server_io.servers is not None:
            self.server_io.servers.close()
        self._dialer.close()
        self._memory.close()
        self._context.term()
        self._poller.close()  # last, since it releases the tensors that ZeroMQ was sending
        with self._wake_lock:  # once closed, the descriptor's number can be reused by another file
            wake, self._wake = self._wake, -1
        os.close(wake)

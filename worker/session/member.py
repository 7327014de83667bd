"""Member: how this process joins a job, asks the coordinator, and leaves.

It owns what a worker has besides tensors: the protocol spoken with the coordinator, the I/O thread,
and the state of the job as that thread learns it. Any thread may call; a failure of the job ends
every call with the same error, and every wait has a deadline.
"""

from __future__ import annotations

import logging
import os
import socket
from typing import Any, Final

from gradsum.errors import ConfigError, GradsumError, StallTimeout, UsageError
from gradsum.proto import control
from gradsum.proto.address import parse_addresses
from gradsum.proto.limits import PROTOCOL
from gradsum.proto.shm.segment import machine
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.liveness import new_name
from gradsum.settings.table import Settings
from gradsum.tracing.trace import Trace
from gradsum.worker.network.io_thread import Condition, IOThread
from gradsum.worker.network.job_state import JobState
from gradsum.worker.network.timeline import Timeline
from gradsum.worker.protocol.coordinator_protocol import WorkerProtocol
from gradsum.worker.protocol.handle import Ticket
from gradsum.worker.session.run_id import resolve_run_id

SETTLE: Final = 2.0
"""Seconds that a leaver waits for its last sums to become stable (E6)."""

log = logging.getLogger("gradsum.worker")


class Member:
    """``join`` comes first; ``close`` is the end, or ``abort`` after an error."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._pid = os.getpid()
        if settings.coordinator is None:
            raise ConfigError(
                "no coordinator address",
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
            PROTOCOL,
            "worker",
            settings.job,
            settings.rank,
            settings.world_size,
            socket.gethostname(),
            self._pid,
            settings.restart_count,
            "",
            "",
            b"",
            self.memory.home,
            settings.launcher or "",
            machine(),
            pulse=new_name(),
            local="" if settings.local == "auto" else settings.local,
            run=run,
            unnamed=settings.unnamed,
        )
        require_sendable(hello, "what this process says of itself")
        self.protocol = WorkerProtocol(
            hello,
            ",".join(map(str, addresses)),
            settings.connect_timeout,
            settings.suspect,
            settings.request_timeout,
        )
        self.job = JobState(self.protocol)
        self.io_thread = IOThread(
            settings, self.job, self.protocol, addresses, self.memory, self.timeline
        )

    def join(self) -> None:
        """Join the job: blocks until all members are there.

        Raises Unreachable, Refused or StallTimeout, each naming the address or who is missing.
        """
        self.io_thread.start()
        if not self.job.ready.wait(self.settings.start_timeout + 10.0):
            self.io_thread.stop()
            raise StallTimeout(
                f"the job did not start in {self.settings.start_timeout:g} s",
                hint="gradsum status shows who is missing",
            )
        if self.job.failure is not None:
            self._end()
            raise self.job.failure.renew()

    @property
    def closed(self) -> bool:
        """Whether this process has left, or is leaving."""
        return self.job.closed

    def record(self, reason: str) -> None:
        """Have the flight record written within a second; may be called from a signal handler."""
        self.io_thread.recorder.ask(reason)

    def leave_soon(self) -> None:
        """End this process in peace at the next fence, which the coordinator opens for it."""
        self.job.step_gate.leave_soon()

    # -- ends ---------------------------------------------------------------------------------

    def check(self) -> None:
        """Raise the job's failure, or UsageError after shutdown or in a forked child; SystemExit
        when the job goes on without this rank in peace, or is over."""
        if self.job.closed:
            raise UsageError("gradsum has been shut down", hint="call gradsum.init() again")
        if self.job.failure is not None:
            raise self.job.failure.renew()
        if self.protocol.gone:
            told = self.job.step_gate.told
            log.info("leaving the job as asked" if told else "the job is over for this rank")
            raise SystemExit(0)
        if os.getpid() != self._pid:
            raise UsageError(
                "gradsum was initialised in another process (fork)",
                hint="call gradsum.init() after the fork, or start workers by spawn",
            )

    def abort(self, message: str) -> None:
        """Tell the others that this process ends by an error of its own, and stop."""
        if self.closed or os.getpid() != self._pid:
            return
        self.job.closed = True
        if self.job.failure is None:
            self.io_thread.post(lambda now: self.io_thread.abort(message, now))
        self._end()

    def fail(self, error: GradsumError) -> None:
        """End the job by this error, whatever other threads are doing."""

        def end(now: float) -> None:
            raise error

        self.io_thread.post(end)

    def close(self) -> None:
        """Leave in peace (E6); a second call does nothing."""
        if self.closed or os.getpid() != self._pid:
            return
        self.job.closed = True
        if self.job.failure is None:
            self._leave()
        self._end()

    def _leave(self) -> None:
        if self.protocol.gone:  # at a fence, with all sums in
            return
        try:
            self.wait_until(lambda core: core.settled(), SETTLE, "the last sums")
        except GradsumError as error:
            log.info("leaving while %s", error.message)
        self.io_thread.post(self.protocol.leave)
        try:
            self.wait_until(
                lambda core: self.protocol.gone or self.protocol.unreachable,
                self.settings.shutdown_timeout,
                "goodbye",
            )
        except GradsumError as error:
            log.warning("%s", error.message)

    def _end(self) -> None:
        self.io_thread.stop()
        self.io_thread.join(self.settings.shutdown_timeout)
        hint = "wait for what other threads do before shutdown()"
        self.job.settle(UsageError("gradsum was shut down meanwhile", hint=hint))
        if self.timeline is not None:
            self.timeline.trace.write()

    # -- waiting ------------------------------------------------------------------------------

    def ask(self, message: Any, what: str) -> Any:
        """The coordinator's answer to a request; blocking."""
        return self.answer(self.request(message, what), self.settings.stall_timeout)

    def request(self, message: Any, what: str) -> Ticket:
        """Send a request; ``answer`` waits for what it brings."""
        require_sendable(message, what)
        ticket = self.job.ticket(what)
        self.io_thread.post(lambda now: self.protocol.ask(message, ticket, now))
        return ticket

    def answer(self, ticket: Ticket, limit: float) -> Any:
        """What a request has brought, within so many seconds; else the error of the job."""
        try:
            return self.job.wait(ticket, limit)
        except GradsumError:
            self.check()
            raise

    def wait_until(self, condition: Condition, limit: float, what: str) -> None:
        """Wait until ``condition(core)`` holds on the I/O thread."""
        ticket = self.job.ticket(what)
        self.io_thread.watch(condition, ticket)
        self.job.wait(ticket, limit)


def require_sendable(message: Any, what: str) -> None:
    """UsageError for a value that no message can hold: here it ends a call, in the I/O thread it
    would end the job."""
    try:
        control.CONTROL.encode(message)
    except (TypeError, ValueError, OverflowError) as error:
        raise UsageError(f"{what} cannot be sent: {error}", hint="pass plain numbers") from None

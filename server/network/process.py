"""ServerProcess: the thread that connects one Engine to its sockets.

This thread owns the data and control ROUTERs, the connection to the coordinator and the slots, so
there are no locks. libzmq's I/O thread receives while this one adds, alone or with payload threads.
It blocks in poll and never spins. Workers maps connections to ranks, ServerProtocol handles the
coordinator's messages.
An exception in the engine is fatal: a counted push might be missing from a sum, so other
servers take over (E4).
"""

from __future__ import annotations

import gc
import logging
import math
import os
import socket
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from gradsum.errors import ProtocolError
from gradsum.proto import control
from gradsum.proto.address import parse_addresses
from gradsum.proto.data import Frame
from gradsum.proto.handshake import Terms, read_terms
from gradsum.proto.limits import PROTOCOL
from gradsum.proto.shm.segment import machine
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport.coordinator_client import CoordinatorClient
from gradsum.proto.transport.keys import Keys, find_keys
from gradsum.proto.transport.listeners import Listeners
from gradsum.proto.transport.liveness import new_name
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.pipes import Pipe
from gradsum.proto.transport.pump import NativePoller, create_poller
from gradsum.proto.transport.slow_paths import warn_of_slow_sums
from gradsum.proto.transport.sockets import new_context
from gradsum.scheduler.transfer.credit import Bounds
from gradsum.scheduler.transfer.float32_rule import Times
from gradsum.scheduler.transfer.queue_presets import SCHEDULES
from gradsum.server.network.monitoring import Monitoring
from gradsum.server.network.process_advice import ProcessAdvice
from gradsum.server.network.recorder import Recorder
from gradsum.server.network.timeline import Timeline
from gradsum.server.network.workers import Workers
from gradsum.server.protocol.coordinator_protocol import ALONE, PROCESSES, STATUS, ServerProtocol
from gradsum.server.protocol.engine import Engine
from gradsum.server.protocol.events import Adopt, Disconnect, FetchPlan, Reset
from gradsum.server.protocol.level import Level
from gradsum.server.protocol.link_share import LinkShare
from gradsum.server.reduce.adder import Adder
from gradsum.server.relay.level import RelayLevel
from gradsum.server.relay.servers_io import ServersIO
from gradsum.settings.save_notes import UNSAVED
from gradsum.settings.table import Settings
from gradsum.system import machine_limits, open_files
from gradsum.system.sending_time import SendingTime
from gradsum.system.service_notify import notify
from gradsum.tracing.trace import Trace

BUSY_BYTES: Final = 1 << 20  # of pushes, after which a relay starts its payload threads

log = logging.getLogger("gradsum.server")


class ServerProcess:
    """The event loop of one server or relay process. It runs in the main thread."""

    def __init__(
        self,
        settings: Settings,
        once: bool,
        *,
        relay: bool = False,
        tell: Callable[[str], object] = lambda state: None,
        link: LinkShare | None = None,
        advice: ProcessAdvice | None = None,
    ) -> None:
        """Set up a server or relay process: bind its sockets and create its protocol state machine.

        Args:
            settings: The process's settings, with a number for ``payload_threads``.
            once: Exit after one job instead of running until ``stop``.
            relay: Sum the pushes of this machine's workers and forward them to the servers.
            tell: Takes the reports for the agent, such as the server's state whenever it changes.
            link: Bandwidth arbiter shared with the servers of other jobs.
            advice: Decides when to recommend more processes in the log.
        """
        if settings.coordinator is None:
            raise ProtocolError("a server needs the coordinator's address")
        self._settings, self._once = settings, once
        self._addresses = parse_addresses(settings.coordinator, "coordinator")
        self._keys = keys = find_keys(settings, "worker" if relay else "server")
        role, terms = "relay" if relay else "server", read_terms(settings)
        self._context = new_context()
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        threads = settings.payload_threads or 0
        self._poller = create_poller(self._wake, defers=threads > 0)
        self._postponed_threads = threads if relay else 0  # it may stand by for the whole job
        self._poller.start_threads(threads - self._postponed_threads)
        delegates = threads > 0 and isinstance(self._poller, NativePoller)
        self._memory = SharedMemory(settings.transport != "tcp")
        bounds = Bounds(settings.credit_bytes, settings.skew_bytes, machine_limits.memory().total)
        self._engine = Engine(
            bounds=bounds,
            park_bytes=bounds.limit_parking(settings.park_bytes),
            adder=Adder(self._memory.take),
            schedule=SCHEDULES[settings.schedule],
            level=RelayLevel if relay else Level,
            link=link,
            defers=delegates,
        )
        trace = Trace.of(settings.trace, role)
        self._timeline = None if trace is None else Timeline(trace, self._engine)
        self._recorder = Recorder(settings.flight, self._engine, role)
        self._monitoring = Monitoring(settings, role)
        self._sending = SendingTime()
        self._tell, self._told, self._link = tell, "", link
        self._told_processes = 0
        self._is_announced = False
        self._is_replaced = False  # its agent has another process for a service's next job
        self._advice = advice
        self._exit: int | None = None
        self._is_draining = self._stops_after_job = False
        self._open_sockets(role)
        self._workers = Workers(
            Pipe(self._listeners.data, self._poller, frames=True),
            Pipe(self._listeners.control, self._poller),
            self._memory,
            self._engine,
            self._step,
            terms=terms,
            sealers=self._poller.create_sealer,
            guard=self._listeners.guard,
            on_terms=self._pass_on_terms,
            note=lambda text: self._recorder.note("refused", text=text),
            dump=self._dump,
            decrypts_ahead=delegates,
        )
        self._servers: ServersIO | None = None
        if relay:
            self._servers = ServersIO(
                settings,
                context=self._listeners.data_context,
                poller=self._poller,
                memory=self._memory,
                keys=keys,
                engine=self._engine,
                welcome=lambda: self._protocol.welcome,
                carry_out=self._carry_out,
                trace=trace,
            )

    def _pass_on_terms(self, terms: Terms, now: float) -> Terms | None:
        return None if self._servers is None else self._servers.require_terms(terms, now)

    def _open_sockets(self, role: str) -> None:
        settings = self._settings
        listeners = self._listeners = Listeners(settings, self._context, self._keys)
        self.address = listeners.data_address
        is_relay = role == "relay"
        hello = control.Hello(
            protocol=PROTOCOL,
            role=role,
            job=settings.job if is_relay else "",  # a server takes whichever job it is given
            rank=None,
            world=None,
            host=socket.gethostname(),
            pid=os.getpid(),
            restart=settings.restart_count,
            data=listeners.data_address.endpoint,
            control=listeners.control_address.endpoint,
            token=b"",
            home=self._memory.home,
            launcher=settings.launcher or "",
            machine=machine(),
            memory=machine_limits.memory().total,
            pulse=new_name(),
            run=settings.run.id if is_relay and settings.launcher else "",
            unnamed=is_relay and settings.unnamed,
            site=settings.site or "",
        ).with_owner(settings.owner)
        hello = hello.with_serves_once(self._once and not settings.launcher)
        may_be_early = not is_relay and settings.origin("connect_timeout") == "default"
        self._protocol = ServerProtocol(
            hello,
            address=",".join(map(str, self._addresses)),
            connect=settings.connect_timeout,
            once=self._once,
            now=time.monotonic(),
            suspect=settings.suspect,
            start=settings.start_timeout if may_be_early else 0.0,
        )
        warn_of_slow_sums()
        listeners.register(self._poller)
        self._coordinator = CoordinatorClient(
            self._protocol,
            self._context,
            self._poller,
            self._addresses,
            NameLookup(lambda: os.eventfd_write(self._wake, 1)),
            heartbeat=settings.suspect,
            keys=self._keys,
            on_keys=self._change_keys,
        )

    def _change_keys(self, keys: Keys) -> None:
        self._listeners.change_keys(keys)
        self._poller.used.add(self._listeners.control)
        if self._servers is not None:
            self._servers.change_keys(keys)

    def claim_relay_place(self, index: int, count: int) -> None:
        """Be one of several processes of a relay. The plan tells it which slices it sums."""
        self._protocol.claim_relay_place(index, count)

    def join_team(self, team: str, index: int, count: int) -> None:
        """Be process ``index`` of up to ``count`` that an agent starts for one job (E22)."""
        self._protocol.offer_processes(team, index, count)
        self._is_replaced = True

    def stop(self) -> None:
        """Ask the event loop to exit. Safe to call from a signal handler."""
        self._exit = 0
        os.eventfd_write(self._wake, 1)

    def stop_after_job(self) -> None:
        """Ask the event loop to exit once it has no job. Safe to call from a signal handler."""
        self._stops_after_job = True
        os.eventfd_write(self._wake, 1)

    def drain(self) -> None:
        """Ask the event loop to exit once other servers have taken over its slices.

        Safe to call from a signal handler.
        """
        self._is_draining = True
        os.eventfd_write(self._wake, 1)

    def record(self, reason: str) -> None:
        """Ask the event loop to write the flight record. Safe to call from a signal handler."""
        self._recorder.ask(reason)
        os.eventfd_write(self._wake, 1)

    # -- the loop -----------------------------------------------------------------------------

    def run(self) -> int:
        """Serve jobs and return the exit code.

        Raises:
            Unreachable: If the coordinator cannot be reached.
            Refused: If the coordinator rejects this server.
        """
        if not self._protocol.hello.is_further_process:
            text = "listening on %s; connecting to the coordinator at %s"
            log.info(text, self.address, self._protocol.address)
        self._take_news(time.monotonic())
        try:
            while self._exit is None:
                self._turn()
                if self._is_draining:
                    self._advance_drain(time.monotonic())
                elif self._stops_after_job and not self._protocol.has_job:
                    self._exit = 0
            notify("STOPPING=1")
            self._protocol.leave()
            self._coordinator.flush()
            if harm := self._protocol.describe_harm(time.monotonic()):
                log.error("not drained: job %r %s", self._protocol.job, harm)
                return UNSAVED
            return self._exit
        except Exception as error:
            self._dump(f"ended by {error!r}")
            raise
        finally:
            self._monitoring.close()
            self._coordinator.close(linger_ms=500)
            if self._servers is not None:
                self._servers.close()
            self._poller.close()
            self._listeners.close()
            self._context.term()
            self._memory.close()
            os.close(self._wake)
            self._write_trace()

    def _turn(self) -> None:
        now, listeners = time.monotonic(), self._listeners
        while self._poller.refused:
            self._workers.handle_refusal(*self._poller.refused.pop(), now)
        beat = self._protocol.next_deadline()
        due = min(self._flush(now), beat, listeners.guard.due)
        # For speed, the poll may wait for several expected frames, which then share one turn.
        batch = (self._servers or self._engine.links).batch
        events = self._poller.poll(math.ceil(max(due - now, 0) * 1000), *batch)
        now = time.monotonic()
        if listeners.control in events:
            events.remove(listeners.control)
            self._workers.receive_control(now)
        if listeners.data in events:
            events.remove(listeners.data)
            self._workers.receive_data(now)
            if self._postponed_threads and self._engine.counters["bytes_in_plain"] >= BUSY_BYTES:
                self._poller.start_threads(self._postponed_threads)
                self._postponed_threads = 0
        if self._servers is not None:
            self._servers.turn(events, now)
        if self._wake in events:
            self._coordinator.follow(now)
            self._coordinator.flush()
            if reason := self._recorder.asked():
                self._dump(reason)
        if self._coordinator.socket in events:
            self._hear_coordinator(now)
        listeners.serve(events, self._workers.redeem_ticket, now)
        if now >= beat:
            self._send_heartbeat(now)
        elif self._protocol.outbox:
            self._coordinator.flush()

    def _advance_drain(self, now: float) -> None:
        self._protocol.drain(now, self._settings.drain_timeout)
        if self._protocol.is_drain_over(now) and self._exit is None:
            self._exit = 0
        if self._protocol.notes:
            self._take_news(now)

    def _flush(self, now: float) -> float:
        """Send pending data and control messages, and return when the next flush is due."""
        due = math.inf if self._servers is None else self._servers.flush(now)
        engine, workers = self._engine, self._workers
        if frames := engine.transmit(now):
            for frame in frames:
                if self._timeline is None:
                    workers.send_frame(frame, now)
                else:
                    self._timeline.sends(frame, partial(workers.send_frame, now=now))
            self._recorder.record_frames(frames)
        for rank, records in engine.drain(now).items():
            workers.send_records(rank, records, now)
        return min(due, engine.next_deadline())

    def _carry_out(self, actions: list[Any], now: float) -> None:
        for action in actions:
            if isinstance(action, Disconnect):
                self._workers.send_records(action.rank, action.records, now)
                self._workers.disconnect(action.rank, now, action.error)
            elif isinstance(action, FetchPlan):
                self._protocol.fetch(action.start, now)

    def _step(self, event: Any, now: float) -> None:
        if self._timeline is not None and isinstance(event, Frame):
            actions = self._timeline.step(event, now, self._servers or self._engine)
        elif self._servers is not None:
            actions = self._servers.step(event, now)
        else:
            actions = self._engine.step(event, now)
        self._recorder.saw(event)
        if actions:
            self._carry_out(actions, now)

    def _dump(self, reason: str) -> None:
        welcome = self._protocol.welcome
        if welcome is not None:
            self._recorder.dump(reason, welcome.coordinator, welcome.rank)

    # -- the coordinator ----------------------------------------------------------------------

    def _send_heartbeat(self, now: float) -> None:
        engine, above = self._engine, self._servers
        info = above.describe(now) if above else engine.info()
        report = above.report(now) if above else control.EMPTY_REPORT
        info = self._monitoring.report(self._protocol.welcome, engine, info, report)
        engine.links.savings.observe(lambda: Times(info["busy_seconds"], self._sending.read()))
        if self._advice is not None and (text := self._advice.observe(info, now)):
            log.info("%s", text)
        self._protocol.record_activity(self._workers.heard)
        self._protocol.record_sums(engine.counters["sums"], now)
        info = info | self._protocol.describe_activity(now)
        has_running_value = above is None and bool(engine.table.running)
        self._protocol.keeps_job = has_running_value and not self._stops_after_job
        self._workers.expire_probe(now)
        self._protocol.tick(now, engine.epoch, len(engine.table), engine.table.digest, info, report)
        self._coordinator.follow(now)
        self._take_news(now)

    def _hear_coordinator(self, now: float) -> None:
        for message in self._coordinator.receive():
            if type(message) is control.Probe and self._servers is None:
                self._workers.expect_probe(message.token, now)
            self._protocol.receive(message, self._engine.epoch, len(self._engine.table), now)
            self._take_news(now)

    def _take_news(self, now: float) -> None:
        """Apply the coordinator's events to the engine, then send the replies.

        The order matters: the engine must have a plan before that plan is acknowledged.
        """
        protocol = self._protocol
        if protocol.dump:
            self._dump(protocol.dump)
            protocol.dump = ""
        for event in protocol.events:
            if isinstance(event, Reset):
                self._workers.disconnect_all(now)
            if isinstance(event, Reset) and protocol.stands_by and self._servers is not None:
                self._servers.stand_by(now)
                self._memory.release()
                gc.collect()  # the dropped sums are in cycles, and an idle process rarely collects
            else:
                self._step(event, now)
            if isinstance(event, Adopt):
                if lack := open_files.limit_warning(len(event.plan.peers)):
                    log.warning("%s", lack)
            if self._timeline is not None:
                self._timeline.follow(event, protocol.welcome)
        protocol.events.clear()
        self._coordinator.flush()
        self._report_news()
        over, protocol.over = protocol.over, None
        if over is not None:
            self._write_trace()
            if self._once:
                self._exit = 1 if over.failed else 0
            elif self._is_replaced and protocol.state != ALONE:
                self._exit = 0
        if protocol.is_dismissed:
            self._exit = 0

    def _report_news(self) -> None:
        """Write what has changed to the log, and tell systemd and the agent."""
        protocol = self._protocol
        if protocol.is_answered and not self._is_announced:
            self._is_announced = True
            sys.stdout.write(f"{protocol.hello.role} ready on {self.address}\n")
            sys.stdout.flush()
        for level, texts in (logging.INFO, protocol.notes), (logging.WARNING, protocol.warnings):
            for text in texts:
                log.log(level, "%s", text)
                notify(status=text)
                self._tell(STATUS + text)
            texts.clear()
        if protocol.state != self._told:
            self._told = protocol.state
            self._tell(self._told)
            if self._link is not None and protocol.welcome is not None:
                self._link.weight = protocol.welcome.share
        if protocol.processes != self._told_processes:
            self._told_processes = protocol.processes
            self._tell(f"{PROCESSES}{protocol.processes}")

    def _write_trace(self) -> None:
        if self._timeline is not None:
            self._timeline.trace.write()

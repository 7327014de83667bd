"""CoordinatorClient: the connection to the coordinator, and the effects of its messages.

CoordinatorProtocol decides what to send and what a message means. This class owns the socket and
carries out the resulting events: it passes plans and fences to ServerIO and the training threads,
and records in JobState what these need to know. Used by the I/O thread only.
"""

from __future__ import annotations

import contextlib
import logging
import time
from typing import Any, Final

import zmq

from gradsum.proto.address import Address
from gradsum.proto.control import CONTROL
from gradsum.proto.plans import Fence, FenceAck
from gradsum.proto.transport.coordinator_link import CoordinatorLink
from gradsum.proto.transport.keys import Keys
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.poller import Poller
from gradsum.proto.transport.sockets import NOW, Context
from gradsum.repeated_warning import Reminder
from gradsum.scheduler.plan.plan import Plan
from gradsum.settings.table import Settings
from gradsum.system import machine_limits
from gradsum.worker.network.job_state import JobState
from gradsum.worker.network.server_io import ServerIO
from gradsum.worker.network.watchdog import Watchdog
from gradsum.worker.protocol import coordinator_events
from gradsum.worker.protocol import events as protocol
from gradsum.worker.protocol.coordinator_protocol import CoordinatorProtocol
from gradsum.worker.protocol.fence import Passage

QUIET_START: Final = 1.5
"""Seconds after the start in which missing members are logged as information, not as a warning:
members of a job never start at exactly the same time."""

LINGER: Final = 1_000
"""Milliseconds that the last messages have to leave when the socket is closed."""

log = logging.getLogger("gradsum.worker")


class CoordinatorClient:
    """``socket`` is None until ``connect``."""

    def __init__(
        self,
        coordinator_protocol: CoordinatorProtocol,
        job: JobState,
        server_io: ServerIO,
        watchdog: Watchdog,
        poller: Poller,
    ) -> None:
        self.socket: Any = None
        self._coordinator_protocol = coordinator_protocol
        self._job = job
        self._server_io = server_io
        self._watchdog = watchdog
        self._poller = poller
        self._link: CoordinatorLink | None = None
        self._passage = Passage()
        self._started_at = time.monotonic()
        self._reminder = Reminder()

    def connect(
        self,
        context: Context,
        addresses: tuple[Address, ...],
        names: NameLookup,
        settings: Settings,
        keys: Keys | None,
    ) -> None:
        """Open the socket and send the first message."""
        self._link = CoordinatorLink(
            context,
            addresses,
            names,
            pulse=self._coordinator_protocol.hello.pulse,
            heartbeat=settings.suspect,
            keys=keys,
        )
        self.socket = self._link.socket
        self._poller.register(self.socket)
        self._coordinator_protocol.start(time.monotonic())

    def follow(self, now: float) -> None:
        """If the coordinator is silent, look up its address again and connect there."""
        if self._link is None:
            return
        contact = self._coordinator_protocol.contact
        silent = contact.silent(now) > self._coordinator_protocol.suspect
        if self._link.follow(silent=silent):
            self._coordinator_protocol.moved()
        contact.missing = self._link.missing

    @property
    def at_fence(self) -> bool:
        """Whether ``tick`` has something to do after each message."""
        return self._passage.begun or self._job.step_gate.halted

    def next_deadline(self) -> float:
        """When ``tick`` is due otherwise."""
        return min(self._coordinator_protocol.next_deadline(), self._passage.due)

    def tick(self, now: float) -> None:
        """Send a heartbeat, repeat unanswered messages, and report progress at a fence."""
        if now >= self._coordinator_protocol.next_deadline():
            job, core = self._job, self._server_io.core
            table, digest = (0, b"") if core is None else (len(core.table), core.table.digest)
            info = self._server_io.describe(now) | job.step_gate.describe() | job.notes
            info |= {
                "load": machine_limits.load(),
                "memory": machine_limits.resident(),
                "waited": round(job.waited.seconds, 3),
            }
            self._coordinator_protocol.tick(
                now, job.step_gate.step, table, digest, job.idle_for(now), info
            )
            self.follow(now)
            self.take_news(now)
        if self.at_fence:
            self._at_fence(now)

    def flush(self) -> None:
        """Send the messages in the outbox."""
        outbox = self._coordinator_protocol.outbox
        if not outbox:
            return
        self._poller.used.add(self.socket)
        for message in outbox:
            with contextlib.suppress(zmq.Again):  # refused or full: the protocol resends it
                self.socket.send(CONTROL.encode(message), NOW)
        outbox.clear()

    def hear(self, now: float) -> None:
        """Process all messages that have arrived."""
        while (frames := self._poller.take(self.socket)) is not None:
            core, fence = self._server_io.core, self._job.step_gate.fence
            table = 0 if core is None else len(core.table)
            message = CONTROL.decode(frames[-1].buffer)
            self._coordinator_protocol.received(message, table, fence, now)
            self.take_news(now)

    def close(self) -> None:
        """Close the socket. The last messages have LINGER to leave if the coordinator is there."""
        if self._link is not None:
            self._poller.unregister(self.socket)
            self._link.close(0 if self._coordinator_protocol.unreachable else LINGER)

    # -- events -------------------------------------------------------------------------------

    def take_news(self, now: float) -> None:
        """Carry out the events that the protocol has collected."""
        job, server_io = self._job, self._server_io
        pending, self._coordinator_protocol.news = self._coordinator_protocol.news, []
        for item in pending:
            match item:
                case coordinator_events.PlanNews():
                    self._adopt(item, now)
                case coordinator_events.LateNews():
                    job.knocked(item.rank, item.size)
                case coordinator_events.TableNews():
                    server_io.feed(protocol.Extend(item.start, item.specs), now)
                case coordinator_events.FenceNews():
                    self._hear_fence(item.fence, now)
                case coordinator_events.TargetNews():
                    self._passage.target = item.consume
                case coordinator_events.LeftNews():
                    if self._coordinator_protocol.gone:
                        job.gone()
                    server_io.feed(protocol.Departed(item.ranks, job.least), now)
                case coordinator_events.FailureNews() if item.tensor:
                    job.refuse(item.tensor, item.error)
                    server_io.feed(protocol.FailTensor(item.tensor, item.error), now)
                case coordinator_events.FailureNews():
                    self._watchdog.fail(item.error)
                case coordinator_events.FiringsNews():
                    job.firings[item.group] = item.counts
                case coordinator_events.WaitingNews():
                    self._waits(item.text, now)
                case coordinator_events.AwayNews():
                    job.hear(item.text)
                    log.warning("%s", item.text)
                case coordinator_events.DumpNews():
                    self._watchdog.told(item.reason, now)

    def _waits(self, text: str, now: float) -> None:
        """The coordinator waits for members, and this process with it."""
        self._job.hear(text)
        if self._reminder.due(self._job.called, now):
            early = now - self._started_at < QUIET_START
            log.log(logging.INFO if early else logging.WARNING, "%s", text)
        self._watchdog.stalled(now - self._job.idle_for(now), text, now)

    def _adopt(self, item: coordinator_events.PlanNews, now: float) -> None:
        server_io, gate = self._server_io, self._job.step_gate
        welcome = self._coordinator_protocol.welcome
        rank = -1 if welcome is None else welcome.rank
        if server_io.adopt(Plan.for_rank(item.message, rank), now):
            self._job.adopt(item.message)
        if item.fence and item.fence >= gate.fence:
            self._passage.reset()
            if server_io.plan is not None and server_io.plan.epoch >= item.message.epoch:
                server_io.feed(protocol.Resume(), now)  # else the plan still waits for the table
            gate.open(item.fence)

    # -- fences -------------------------------------------------------------------------------

    def _hear_fence(self, fence: Fence, now: float) -> None:
        """Answer the announcement. A later fence replaces the one at which this rank waits, and
        releases it (E1)."""
        gate = self._job.step_gate
        known, ok = gate.fence, gate.announce(fence)
        self._coordinator_protocol.outbox.append(FenceAck(fence.number, ok, gate.step))
        if fence.number > known and self._server_io.core is not None:
            self._passage.reset()
            self._server_io.feed(protocol.Resume(), now)

    def _at_fence(self, now: float) -> None:
        number, passage, core = self._job.step_gate.standing(), self._passage, self._server_io.core
        if not number or core is None:
            passage.reset()
            return
        if not passage.begun:
            self._server_io.feed(protocol.Pause(), now)
        message = passage.say(number, core, now)
        if message is not None:
            self._coordinator_protocol.outbox.append(message)

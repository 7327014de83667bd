"""The server's side of the coordinator protocol. No I/O.

Received messages become entries of ``events`` for the engine; messages to send go to ``outbox``.

- A job continues without its coordinator: while workers are connected, its silence is only logged.
- Without workers a server of one job (``once``) exits. Any other server resends Hello and waits
  for the next coordinator, indefinitely. It has dropped the job, so it returns as a new member.
- It keeps a job with a running value instead, since no worker may have a copy of the newest pushes.
- Its heartbeats say when it last heard a worker, whom the coordinator may not hear (E18).
- A draining server says so in its heartbeats, and serves until the coordinator releases it.
- A further process serves only the job that it was started for, and never registers again (E22).
- Nothing is served before a plan names this server's incarnation (I4).
- Plans are accepted only from the coordinator that sent the Welcome (E9).
"""

from __future__ import annotations

import math
from typing import Any, Final

from gradsum.errors import Refused
from gradsum.proto import control, plans
from gradsum.proto.member_protocol import MISSED_HEARTBEATS, WORKER_SILENCE, MemberProtocol
from gradsum.repeated_warning import Reminder
from gradsum.scheduler.coordinator.members.reachability import LEFT_OUT, UNREACHED
from gradsum.scheduler.plan.levels import local_server_index
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.table import parse_spec
from gradsum.server.protocol.events import Adopt, Event, Extend, Parted, Reset

IDLE: Final = (
    "no worker of job {!r} on this machine pushes to this relay yet; those with GRADSUM_LOCAL=off "
    "never will"
)
IDLE_PROCESS: Final = (
    "this relay process is idle in job {!r}: several are used only while every worker of the job "
    "pushes to a relay (GRADSUM_LOCAL=relay)"
)
STANDS_BY: Final = "this relay stands by: the workers of job {!r} push straight to the servers"
RELEASED: Final = "the coordinator has released this server"
NOT_DRAINED: Final = "not drained: the job cannot move its slices; see the coordinator's log"
WAITS: Final = "waits for a job"
SERVES: Final = "serves a job"
ALONE: Final = "serves a coordinator of one job"
"""The states that a server reports to the agent that started it."""

PROCESSES: Final = "processes: "
STATUS: Final = "status: "
"""How its other reports begin: the processes that its job asks for, and a line of its log."""

FIRST_ANSWER: Final = 5.0  # seconds until a server warns that no coordinator has answered
WELCOME_WAIT: Final = 10.0  # seconds for which a further process waits for its Welcome


class ServerProtocol(MemberProtocol):
    """Turns the coordinator's messages into events for a server's engine.

    ``connect`` is the connect timeout in seconds. With ``once``, the server exits when it loses its
    coordinator instead of waiting for another one. It waits at least ``start`` seconds for its
    first coordinator, unless that refuses its keys.
    """

    FETCH_INTERVAL = 0.2

    def __init__(
        self,
        hello: control.Hello,
        address: str,
        connect: float,
        once: bool,
        now: float,
        suspect: float = 2.0,
        start: float = 0.0,
    ) -> None:
        super().__init__(hello, address, connect, suspect)
        self.events: list[Event] = []
        self.over: control.JobEnd | None = None
        self.warnings: list[str] = []  # for the caller to log
        self.dump = ""  # why a flight record was requested
        self.job = ""  # the name in the last plan
        self.state = ""  # reported to the agent
        self.stands_by = False  # the job's plan leaves out all relays, and may recall them (L6)
        self.keeps_job = False  # the caller sets this if an outage must not end the job (R3)
        self.processes = 0  # the processes that its job asks this machine for (E22)
        self.is_answered = False  # some coordinator has sent it a message
        self.is_dismissed = False  # it is a further process whose job has no place for it
        self._started = now
        self._has_warned = False  # that no coordinator has answered
        self._once = once
        self._start_timeout = start
        self._served = float("-inf")
        self._sums = 0
        self._summed = -math.inf
        self._members: frozenset[tuple[int, int]] = frozenset()  # of the last plan
        self._given_up: bytes | None = None  # the token with which it served a job that it dropped
        self._noted = ""  # topic of the last ``_log_once``
        self._reminder = Reminder()
        self._drain_until = math.inf
        self._is_released = False  # the coordinator has removed this server from the job
        self._is_in_plan = False  # the last plan gives it slices
        self._has_peers = False  # the last plan has another server
        self.start(now)

    @property
    def has_job(self) -> bool:
        """Whether the coordinator has sent the plan of a job that has not ended."""
        return bool(self._members)

    def claim_relay_place(self, index: int, count: int) -> None:
        """Register as relay process ``index`` of ``count``. Call it before anything is sent."""
        self.hello = self.hello._replace(rank=index, world=count)
        self.outbox[:] = [self.hello]

    def offer_processes(self, team: str, index: int, count: int) -> None:
        """Register as process ``index`` of up to ``count`` that serve one job together (E22).

        Call it before anything is sent.
        """
        self.hello = self.hello._replace(run=team, node_rank=index, node_size=count)
        self.outbox[:] = [self.hello]

    def record_activity(self, now: float) -> None:
        """Record the time of the latest message from a worker of the current job."""
        self._served = now

    def record_sums(self, count: int, now: float) -> None:
        """Record how many sums this server has completed so far."""
        if count != self._sums:
            self._sums = count
            self._summed = now

    def describe_activity(self, now: float) -> dict[str, float | None]:
        """Return the counter of a server's heartbeat that says when it last heard a worker."""
        seconds = round(max(0.0, now - self._served), 3)
        return {WORKER_SILENCE: seconds if seconds < math.inf else None}

    def drain(self, now: float, timeout: float) -> None:
        """Ask the coordinator to move this server's slices. Later calls do nothing."""
        if self._drain_until == math.inf:
            self._drain_until = now + timeout
            if self._members:
                self._heartbeat_due = now
                self.notes.append(f"draining: waiting up to {timeout:g} s for a step boundary")

    def is_drain_over(self, now: float) -> bool:
        """Return whether a draining server may exit: it is not needed, or waiting cannot help."""
        if self._is_released or not self._members:
            return True
        if now >= self._drain_until:
            self._log_once("drain", "not drained within drain_timeout; leaving the job anyway")
        elif self.is_silent(now, MISSED_HEARTBEATS):
            self._log_once("drain", "not drained: the coordinator does not answer")
        else:
            return False
        return True

    def describe_harm(self, now: float) -> str:
        """Return what the job stands to lose if this server exits now, or "" if it recovers.

        Other servers can redo its sums, but only when the coordinator tells them to.
        """
        if not (self._members and self._is_in_plan and self.hello.role == "server"):
            return ""
        if self.keeps_job:
            return "may lose pushes to its running values; stop servers only after such a job"
        if self._is_released or not self._has_peers:
            return "still has slices here, and fails if it has no other server; start one"
        if self.is_silent(now, MISSED_HEARTBEATS) and not self._has_halted(now):
            return "cannot move its slices without the coordinator; start that again"
        return ""

    def _has_halted(self, now: float) -> bool:
        """Return whether the job stands still without its coordinator, with or without servers."""
        if self.welcome is None or now - self.last_heard <= self.welcome.lease:
            return False
        return self._summed < self.last_heard + self.welcome.lease / 2

    def leave(self) -> None:
        """Queue the message that tells the coordinator that this server is shutting down."""
        if not self._is_released:
            self.outbox.append(control.Leave("shutdown"))

    def tick(
        self,
        now: float,
        epoch: int,
        table: int,
        digest: bytes,
        info: dict[str, Any],
        report: control.MemberReport = control.EMPTY_REPORT,
    ) -> None:
        """Queue a registration request (Hello) or heartbeat if one is due.

        Raise Unreachable if this server must exit.
        """
        if self.hello.is_further_process and self.welcome is None:
            self.is_dismissed |= now - self._started >= min(WELCOME_WAIT, self._connect_timeout)
        if self.is_dismissed:
            return
        report = report._replace(drains=self._drain_until < math.inf)
        self._send_heartbeat(now, epoch=epoch, table=table, digest=digest, info=info, report=report)
        if not (self.is_answered or self._has_warned) and now - self._started >= FIRST_ANSWER:
            self._has_warned = True
            if self.key_error is None:  # else it has said why
                error = self._timeout_error(now)
                self.warnings.append(f"{error.message}; trying again; {error.hint}")

    def _handle_connect_timeout(self, now: float) -> None:
        is_early = not self.state and now - self.last_heard < self._start_timeout
        if is_early and self.key_error is None:
            limit = f"waiting up to {self._start_timeout:g} s (start_timeout) for a job to start it"
            self._log_once("early", f"{self._timeout_error(now).message}; {limit}")
            self.resend_hello()
        elif self.state != WAITS and (self._once or not self.state):
            raise self._timeout_error(now)
        else:
            self._await_next_coordinator(now)

    def _check_silence(self, welcome: control.Welcome, delay: float, now: float) -> None:
        if now - self.last_heard <= welcome.lease or delay >= welcome.lease / 2:
            return
        if now - self._served <= welcome.lease or self.stands_by:  # its launcher stops it
            self._log_silence("the job continues without it while all members are there", now)
        elif now - self.last_heard <= self.extend_timeout(welcome.lease):
            self._log_silence(f"the job waits for it, up to {self.patience:g} s", now)
        elif self._once:
            raise self._timeout_error(now)
        elif self.keeps_job:
            text = f"{self._describe_silence(now)}; keeping the job's running values for it"
            self._log_once(f"silent since {self.last_heard}", text)
        else:
            self._await_next_coordinator(now)

    def _accept_replacement(self, description: str) -> bool:
        return True  # its Refusal makes this server send Hello again

    def _await_next_coordinator(self, now: float) -> None:
        self.notes.append(f"{self._timeout_error(now).message}; waiting for it to come back")
        self._forget_coordinator()

    def _log_once(self, topic: str, text: str) -> None:
        """Log a message unless the previous one had the same topic."""
        if self._noted != topic:
            self._noted = topic
            self.notes.append(text)

    def _forget_coordinator(self) -> None:
        if self.has_job:
            self._given_up = self.hello.token
            self.hello = self.hello._replace(restart=self.hello.restart + 1)
        self.welcome, self.patience, self.processes = None, 0.0, 0
        self.is_dismissed = self.hello.is_further_process
        self.hello = self.hello._replace(token=b"")
        self.last_heard = float("inf")
        self._members, self.stands_by = frozenset(), False
        self.events.append(Reset())

    def receive(self, message: Any, epoch: int, table: int, now: float) -> None:
        """Handle a coordinator message, given the engine's plan version and tensor table length.

        Raises Refused if the coordinator rejects this server.
        """
        if self.is_dismissed or not self._accept_message(message, now):
            return
        self.is_answered = True
        match message:
            case control.Welcome() if message.token == self._given_up:
                # Heartbeats that were queued during the outage reach the coordinator before the new
                # Hello does. It answers them by offering a place whose slices are gone.
                pass
            case control.Welcome():
                self._handle_welcome(message)
            case control.TableMessage() if self.welcome is None and self._given_up is not None:
                pass  # it may be of the dropped job; after a Welcome, the table is fetched again
            case control.Refusal() if self.welcome is None:
                if not message.coordinator:  # else it asks for the Hello that is in flight
                    raise Refused(message.message, hint=message.hint)
            case control.Refusal():
                self._forget_coordinator()
            case plans.PlanMessage():
                self._adopt(message)
            case control.TableMessage():
                specs = tuple(map(parse_spec, message.specs))
                self.events.append(Extend(message.start, specs))
            case control.HeartbeatReply():
                if (epoch and message.epoch > epoch) or message.table > table:
                    self.fetch(table, now)
                if message.left:
                    self.events.append(Parted(frozenset(message.left)))
            case control.Left() if self._drain_until < math.inf:
                self._is_released = True
                self._log_once("released", NOT_DRAINED if self._is_in_plan else RELEASED)
            case control.Dump():
                self.dump = message.reason
            case control.JobEnd():
                self.over, self.patience, self.processes = message, 0.0, 0
                self.is_dismissed = self.hello.is_further_process
                self._reminder = Reminder()
                self._members, self.stands_by = frozenset(), False
                self.events.append(Reset())
                self.notes.append(f"job {message.job!r} {'failed' if message.failed else 'ended'}")
            case control.Waiting() if message.text.startswith(UNREACHED):
                if self.welcome is not None or self._noted != UNREACHED:
                    self._noted = UNREACHED
                    self.warnings.append(message.text)
            case control.Waiting() if message.text == LEFT_OUT:
                self._log_once(LEFT_OUT, message.text)
            case control.Waiting() if self.welcome is None and self.hello.role == "server":
                self.state = WAITS  # only a service of several jobs lets a server wait
                self._log_once("idle", message.text)
            case control.Waiting():
                if self._reminder.due(0.0, now):
                    self.notes.append(message.text)

    def _handle_welcome(self, message: control.Welcome) -> None:
        if self.welcome is None:
            text = f"{self.hello.role} {message.rank} ready on {self.hello.data}"
            self.notes.append(text)
            self.state = SERVES if self.state in (WAITS, SERVES) else ALONE
        self.processes = self.processes or message.node_size
        self._record_welcome(message)

    def _adopt(self, message: plans.PlanMessage) -> None:
        welcome = self.welcome
        if welcome is None or message.coordinator != welcome.coordinator:
            return
        if self._members and self._members.isdisjoint(message.members):
            self.events.append(Reset())  # the previous job's JobEnd was lost
        self._members = frozenset(message.members)
        event = place_in(message, welcome.incarnation)
        self._is_in_plan = event is not None
        self._has_peers = any(
            info.incarnation not in (0, welcome.incarnation) for info in message.servers
        )
        self.job = message.job
        stood_by, self.stands_by = (
            self.stands_by,
            self.hello.role == "relay" and bool(message.direct),
        )
        if self.stands_by:
            if not stood_by:  # from now on it keeps only the table
                self.events.append(Reset())
                self.notes.append(STANDS_BY.format(message.job))
            return
        if event is None:
            if self.hello.role == "relay":  # until a worker of its machine joins the job
                self.events.append(Reset())
                text = IDLE_PROCESS if self.hello.rank else IDLE
                self._log_once(f"idle in {message.job}", text.format(message.job))
            return
        if event.above is None:  # the Welcome that renumbered this server may have been lost
            number = message.servers[event.index].number
            self.welcome = welcome._replace(rank=number)
        self.events.append(event)
        self.outbox.append(plans.PlanAck(message.epoch))


def place_in(message: plans.PlanMessage, incarnation: int) -> Adopt | None:
    """Return the event that makes this server or relay switch to a new plan.

    Return None if the plan does not include this process.
    """
    for place, info in enumerate(message.servers):
        if info.incarnation == incarnation:
            return Adopt(Plan.of(message), place)
    for machine in message.machines:
        for life, info in enumerate(machine.relays):
            if info.incarnation == incarnation:
                place = local_server_index(machine, life)
                return Adopt(Plan.for_relay(message, machine), place, Plan.of(message))
    return None

"""The worker's side of the coordinator protocol. No I/O.

Inputs are coordinator messages and session calls. Outputs are ``outbox``, the messages to send, and
``events``: messages to apply, events for the core, and errors that fail the job. Requests are
retried until answered and heartbeat replies reveal missed updates, so any message may be lost.
"""

from __future__ import annotations

import math
from typing import Any, Final

from gradsum.errors import Evicted, GradsumError, PeerLost, Refused
from gradsum.long_text import shorten
from gradsum.proto import control, plans
from gradsum.proto.backoff import Backoff
from gradsum.proto.member_protocol import MemberProtocol
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.plan.table import parse_spec
from gradsum.worker.protocol.events import Departed, Extend, FailTensor, Receipts
from gradsum.worker.protocol.handle import Future
from gradsum.worker.protocol.requests import RETRY_INTERVAL, Requests, error_of

LEAVE: Final = control.Leave("shutdown")

ALLOWED_BEFORE_WELCOME: Final = (control.Welcome, control.Refusal, control.Waiting, control.Failed)
"""The only message types that are processed before Welcome arrives."""

_FAILOVER_HINT: Final = "unless it returns, --failover moves the job to another machine"
_HOST_OUTPUT: Final = "the output of gradsum run on that machine, or that of a separate coordinator"


class WorkerProtocol(MemberProtocol):
    """The worker's side of the coordinator protocol: requests, plan changes, joining, leaving.

    Training continues without the coordinator. A rank that stands still, as for a plan change,
    waits for a silent coordinator as long as that would wait for it (E17a), and at least for
    ``request_timeout`` seconds. Requests wait that long only with ``outlasts_outages``. Before its
    first plan, a worker waits until the session gives up, and registers again if it was dropped.

    ``is_drop_in`` selects the advice for users of ``gradsum run``, and ``has_failover`` that for
    ``--failover``.
    """

    FETCH_INTERVAL = RETRY_INTERVAL

    def __init__(
        self,
        hello: control.Hello,
        address: str,
        connect_timeout: float,
        suspect: float = 2.0,
        request_timeout: float = 60.0,
        *,
        outlasts_outages: bool = False,
        is_drop_in: bool = False,
        has_failover: bool = False,
    ) -> None:
        super().__init__(hello, address, connect_timeout, suspect)
        self.events: list[Any] = []
        self.has_failover = has_failover
        self.epoch = 0
        self.left: frozenset[int] = frozenset()  # ranks that have left the job
        self.gone = False  # this rank has left the job
        self.leads = self.has_successor = False  # as in Leave and Left
        self.notices: tuple[control.Gather, ...] = ()  # precede each Leave
        self.unreachable = False
        self.ended = False  # the job has failed on this worker
        self.extends_lease = False  # it asks the job to wait for silent members (E9c)
        self.misses_server = False  # a server has fallen silent too
        self._first_rank = hello.rank
        self._was_answered = False
        self._request_timeout = request_timeout
        self._outlasts_outages = outlasts_outages
        self._is_drop_in = is_drop_in
        self._requests = Requests()
        self._leaving = False
        self._entering = False
        self._awaiting_plan = False

    @property
    def awaits_start(self) -> bool:
        """Whether this worker has met the coordinator, and can still register again at no cost."""
        if not self._was_answered or self.epoch or self.has_failover or self._leaving:
            return False
        return self.welcome is None or not self.welcome.late

    @property
    def is_patient(self) -> bool:
        return super().is_patient or self.awaits_start

    def is_awaited(self, now: float) -> bool:
        """Return whether the coordinator may be cut off, and would then keep the job (E17a)."""
        if self.unreachable or self.has_exited or self.has_failover:
            return False
        return now - self.last_heard < self.patience

    def has_timed_out(self, now: float) -> bool:
        """Return whether the coordinator has been silent for so long that requests fail."""
        return now - self.last_heard > self._find_request_timeout()

    def ask(self, message: Any, future: Future, now: float) -> None:
        """Queue a request to the coordinator. Its reply resolves ``future``."""
        self.outbox.append(self._requests.ask(message, future, now))

    def report(self, message: control.WindowReport, now: float) -> None:
        """Send an optimizer's gradient hook counts, retrying until the merged counts arrive."""
        self._requests.report(message, now)
        self.outbox.append(message)

    def leave(self, now: float) -> None:
        """Tell the coordinator that this worker is leaving the job.

        The message is resent with every heartbeat until confirmed. If it were lost, the exit would
        look like a crash.
        """
        self._leaving = True
        self.outbox += (*self.notices, LEAVE._replace(leads=self.leads))

    def abort(self, message: str) -> None:
        """Tell the coordinator that this worker has failed, with any text of the script's."""
        text = shorten(message).encode(errors="backslashreplace").decode()
        self.outbox.append(control.Abort(text))

    def enter(self, now: float) -> None:
        """Request admission to a running job with every heartbeat, until a plan has this rank."""
        self._entering = True
        self.send_heartbeat_soon(now)

    def send_heartbeat_soon(self, now: float) -> None:
        """Make the next heartbeat due, since its counters have changed."""
        self._heartbeat_due = now

    def next_deadline(self) -> float:
        """Return when ``tick`` is next due in monotonic seconds, or infinity if the job failed."""
        if self.ended:
            return float("inf")
        fetch_due = self._fetch_retry.due if self._awaiting_plan else float("inf")
        return min(self._requests.next_deadline(), self._heartbeat_due, fetch_due)

    def tick(
        self,
        now: float,
        step: int,
        table: int,
        digest: bytes,
        idle: float,
        info: dict[str, Any],
        report: control.MemberReport = control.EMPTY_REPORT,
    ) -> None:
        """Retry unanswered requests, fail those that timed out, and send a heartbeat if due."""
        if self.ended:
            return
        for future in self._requests.overdue(self.last_heard, now, self._find_request_timeout()):
            future.reject(self._timeout_error(now))
        self.outbox += self._requests.due_retries(now)
        if self._awaiting_plan:
            self.fetch(table, now)
        welcome = self.welcome if now >= self._heartbeat_due else None
        self._send_heartbeat(
            now,
            epoch=self.epoch,
            table=table,
            digest=digest,
            info=info,
            report=report,
            step=step,
            idle=idle,
        )
        if welcome is not None and self._leaving and not self.gone:
            self.leave(now)  # after the heartbeat, whose token identifies a new connection
        if welcome is not None and self._entering:  # after the heartbeat that describes its node
            self.outbox.append(control.Enter(welcome.rank))

    def _handle_connect_timeout(self, now: float) -> None:
        if self.awaits_start and not self.has_exited:
            self.resend_hello()
        else:
            self._fail_unreachable(now)

    def _check_silence(self, welcome: control.Welcome, delay: float, now: float) -> None:
        if delay >= welcome.heartbeat:
            return
        if self.is_silent(now):
            advice = (
                "training goes on only while all workers and servers are there. If it has exited, "
                "restart it with the same command, unless its launcher does"
            )
            if self.has_failover:
                advice = _FAILOVER_HINT
            elif self.awaits_start and not self._is_drop_in:
                advice = "this worker waits for it within start_timeout"
            elif self._is_drop_in:
                advice = f"check the network, and {_HOST_OUTPUT}"
            self._log_silence(advice, now)
        self.unreachable = self.has_timed_out(now)
        if self.unreachable and not self.epoch:  # training cannot start without a plan
            self._fail_unreachable(now)

    def _find_request_timeout(self) -> float:
        if self.awaits_start and not self.has_exited:
            return math.inf
        return self._find_stall_timeout() if self._outlasts_outages else self._request_timeout

    def _find_stall_timeout(self) -> float:
        """Return the seconds for which a rank that stands still waits for a silent coordinator.

        If a server is silent too, this worker is probably the one that is cut off. The coordinator
        then hears the others, and waits for it only as long as its lease lasts.
        """
        longest, welcome = self.extend_timeout(self._request_timeout), self.welcome
        if welcome is None or not self.misses_server:
            return longest
        if self.extends_lease and not welcome.least:
            return longest
        return min(longest, max(self._request_timeout, welcome.lease))

    def _explain_silence(self) -> str:
        if self.has_failover:
            return _FAILOVER_HINT
        if not self._is_drop_in:
            return super()._explain_silence()
        return (
            f"see {_HOST_OUTPUT}. If it still runs, check the network, and that firewalls open "
            "this port"
        )

    def _accept_replacement(self, description: str) -> bool:
        if self.awaits_start:
            self._register_again(description)
            return True
        hint = (
            "restart the job; to keep a job running, restart its coordinator with the same "
            "command, or with its --journal"
        )
        if self._is_drop_in:
            hint = "start gradsum run again on all machines"
        self._fail(PeerLost(description, peer=self.address, hint=hint))
        return False

    def _register_again(self, cause: str) -> None:
        self.notes.append(f"{cause}; registering again, since the job has not started")
        self.welcome = None
        self.hello = self.hello._replace(token=b"", rank=self._first_rank)
        self.resend_hello()

    def check_stall(self, since: float, now: float) -> None:
        """Fail the job if training and the coordinator both stall for too long.

        ``since`` is the time of the last progress. A lost rank causes such a stall, and only the
        coordinator can report or replace it.
        """
        if now - max(self.last_heard, since) > self._find_stall_timeout():
            self._fail_unreachable(now)

    def describe_timeout(self, now: float) -> GradsumError:
        """Return the error for a wait that has ended while the coordinator was silent."""
        return self._timeout_error(now)

    def _fail_unreachable(self, now: float) -> None:
        self.unreachable = True
        self._fail(self._timeout_error(now))

    def _fail(self, error: GradsumError, tensor: str = "") -> None:
        if not tensor:
            self.ended = True
            self._requests.reject(error)
        self.events.append(FailTensor(tensor, error) if tensor else error)

    def fetch(self, table: int, now: float) -> None:
        """Request the plan and the tensor table from index ``table`` on, until the plan arrives."""
        self._awaiting_plan = True
        super().fetch(table, now)

    def receive(self, message: Any, table: int, fence: int, now: float) -> None:
        """Handle a message from the coordinator.

        The caller passes how many registered tensors it knows and its latest plan change number, so
        that missed updates can be detected.
        """
        if not self._accept_message(message, now):
            return
        self.unreachable = False
        self._was_answered = True
        if self.welcome is None and not isinstance(message, ALLOWED_BEFORE_WELCOME):
            return  # Welcome was lost: the reply to the next Hello resends both
        match message:
            case control.Welcome():
                self._handle_welcome(message, now)
            case control.Refusal() if self._leaving:
                self.gone = True  # Leave was processed, but its reply was lost
            case control.Refusal() if self.gone:
                pass  # the job has ended, or continues without this rank
            case control.Refusal() if message.coordinator and self.awaits_start:
                if self.welcome is not None:  # else it answers a heartbeat from before the Hello
                    self._register_again(f"the coordinator at {self.address} has lost this worker")
            case control.Refusal() if self._is_eviction(message):
                text = "this worker was evicted from the job: it was unresponsive or unreachable"
                hint = "see the coordinator's log for the cause; gradsum.run rejoins automatically"
                self._fail(self._blame_key(Evicted(text, peer=self.address, hint=hint)))
            case control.Refusal():
                error = Refused(message.message, peer=self.address, hint=message.hint)
                self._fail(self._blame_key(error))
            case plans.PlanMessage() | plans.Go():
                self._handle_plan(message)
            case plans.Fence() if message.epoch > self.epoch:
                self.fetch(table, now)  # the previous fence's Go was lost
            case plans.Fence() | plans.Consume() | control.Waiting() | control.Dump():
                self.events.append(message)
            case control.Drift() | control.StatusQuery():
                self.events.append(message)
            case control.TableMessage():
                specs = tuple(map(parse_spec, message.specs))
                self.events.append(Extend(message.start, specs))
            case control.Firings():
                self._requests.confirm_report(message.group)
                self.events.append(message)
            case control.HeartbeatReply():
                self._catch_up(message, table, fence, now)
            case control.Left():
                self.has_successor |= message.has_successor
                self._record_departures(frozenset({message.rank}))
            case control.Failed() if message.req == 0:
                self._fail(self._blame_key(error_of(message)), message.tensor)
            case control.Gathered(req=0):
                self.events.append(Receipts(message.values))
            case control.Failed() | control.Registered() | control.Gathered():
                self._requests.resolve(message)

    def _blame_key(self, error: GradsumError) -> GradsumError:
        """Add the cause to a member's error if the coordinator has just been refusing its key."""
        if self.last_key_error is None or not self.epoch:
            return error
        cause, remedy = self.last_key_error
        text = f"{error.message}; this worker could not reach the coordinator before: {cause}"
        return type(error)(text, peer=error.peer, tensor=error.tensor, hint=remedy)

    def _is_eviction(self, message: control.Refusal) -> bool:
        """Return whether a refusal means that this worker was evicted from an elastic job."""
        welcome = self.welcome
        ours = welcome is not None and message.coordinator == welcome.coordinator
        return ours and welcome is not None and welcome.least > 0

    def _handle_welcome(self, message: control.Welcome, now: float) -> None:
        if self.welcome is None:
            self._heartbeat_due = now + message.heartbeat
        elif self.epoch or (self.welcome.late and not message.late):  # keep how it has joined
            message = self.welcome._replace(heartbeat=message.heartbeat)
        self._requests.reset_backoff()  # a Welcome follows each reconnect
        if message.late and not (self.welcome and self.welcome.late):  # possibly a second one (E12)
            self.events.append(message)
        self._record_welcome(message)
        self.hello = self.hello._replace(rank=message.rank)

    def _handle_plan(self, message: PlanMessage | plans.Go) -> None:
        """Queue a plan if it comes from this worker's coordinator (E9) and includes this worker."""
        self._awaiting_plan, self._fetch_retry = False, Backoff()
        welcome = self.welcome
        plan = message.plan if isinstance(message, plans.Go) else message
        if welcome is None or plan.coordinator != welcome.coordinator:
            return
        if (welcome.rank, welcome.incarnation) not in plan.members:
            return
        self._entering = False
        self.epoch = max(self.epoch, plan.epoch)
        self.events.append(message)

    def _catch_up(self, reply: control.HeartbeatReply, table: int, fence: int, now: float) -> None:
        self._record_departures(frozenset(reply.left))
        if reply.epoch > self.epoch or reply.table > table or reply.fence > fence:
            self.fetch(table, now)

    def _record_departures(self, ranks: frozenset[int]) -> None:
        if self.welcome is not None and self.welcome.rank in ranks:
            self.gone = True
        fresh = ranks - self.left
        if fresh:
            self.left |= fresh
            self.events.append(Departed(self.left, self.welcome.least if self.welcome else 0))

"""CoordinatorProtocol: the worker's side of the conversation with the coordinator. No I/O.

Messages and calls of the session go in; messages to send, and news for the core and the session
come out of ``outbox`` and ``news``. Requests are repeated until they are answered, and the answer
to a heartbeat tells what has been missed, so any message may be lost.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

from gradsum.errors import Evicted, GradsumError, PeerLost, Refused
from gradsum.proto import control, plans
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.plan.table import parse_spec
from gradsum.worker.protocol.coordinator_events import (
    AwayNews,
    DumpNews,
    FailureNews,
    FenceNews,
    FiringsNews,
    LateNews,
    LeftNews,
    PlanNews,
    TableNews,
    TargetNews,
    WaitingNews,
)
from gradsum.worker.protocol.coordinator_silence import CoordinatorSilence
from gradsum.worker.protocol.handle import Ticket
from gradsum.worker.protocol.requests import REPEAT, Requests, error_of

LEAVE: Final = control.Leave("shutdown")

BEFORE: Final = (control.Welcome, control.Refusal, control.Waiting, control.Failed)
"""What is heard before the welcome."""


@dataclass(slots=True)
class CoordinatorProtocol:
    """hello: what this process says of itself; connect: seconds until the first answer is due.

    suspect: seconds of silence until a word about it; patience: seconds that whatever needs the
    coordinator waits for a silent one. Training does not need it.
    """

    hello: control.Hello
    address: str
    connect: float
    suspect: float = 2.0
    patience: float = 60.0
    welcome: control.Welcome | None = None
    outbox: list[Any] = field(default_factory=list)
    news: list[Any] = field(default_factory=list)
    epoch: int = 0
    left: frozenset[int] = frozenset()
    gone: bool = False
    unreachable: bool = False
    ended: bool = False
    _leaving: bool = False
    _entering: bool = False
    _requests: Requests = field(default_factory=Requests)
    contact: CoordinatorSilence = field(init=False)
    _missed: bool = False
    _warned: bool = False
    _next_beat: float = 0.0
    _plan_due: float = float("inf")

    def __post_init__(self) -> None:
        self.contact = CoordinatorSilence(self.address)

    def start(self, now: float) -> None:
        """Say hello."""
        self.contact.heard = now
        self._next_beat = now + min(REPEAT, self.connect)
        self.outbox.append(self.hello)

    def moved(self) -> None:
        """There is a connection to another place: what was said before is lost."""
        if self.welcome is None:
            self.outbox.append(self.hello)

    def ask(self, message: Any, ticket: Ticket, now: float) -> None:
        """Send a request whose first field is ``req``; the ticket gets the answer."""
        self.outbox.append(self._requests.ask(message, ticket, now))

    def report(self, message: control.WindowReport, now: float) -> None:
        """Tell what the first window showed, now and again until the merged report is here."""
        self._requests.report(message, now)
        self.outbox.append(message)

    def leave(self, now: float) -> None:
        """Say goodbye, again with each heartbeat until ``gone``: a lost one looks like a death."""
        self._leaving = True
        self.outbox.append(LEAVE)

    def enter(self, now: float) -> None:
        """Ask to take part in a job that runs, again with each heartbeat until a plan names us."""
        self._entering = True
        self._next_beat = now

    def next_deadline(self) -> float:
        """When tick is due; never again once the job has ended here."""
        if self.ended:
            return float("inf")
        return min(self._requests.next_deadline(), self._next_beat, self._plan_due)

    def tick(
        self, now: float, step: int, table: int, digest: bytes, idle: float, info: dict[str, Any]
    ) -> None:
        """Repeat what is unanswered, beat, and end what a silent coordinator keeps waiting."""
        if self.ended:
            return
        for ticket in self._requests.overdue(self.contact.heard, now, self.patience):
            ticket.reject(self.contact.error(now))
        self.outbox += self._requests.repeat(now)
        if now >= self._plan_due:
            self._plan_due = now + REPEAT
            self.outbox.append(plans.FetchPlan(table))
        if now < self._next_beat:
            return
        if self.welcome is None:
            self._greet(now)
            return
        late, self._next_beat = now - self._next_beat, now + self.welcome.heartbeat
        if self._leaving and not self.gone:
            self.outbox.append(LEAVE)
        if self._entering:
            self.outbox.append(control.Enter(self.welcome.rank))
        self.outbox.append(
            control.Heartbeat(self.welcome.token, step, self.epoch, table, digest, idle, info)
        )
        if late < self.welcome.heartbeat:  # else this process was away, not the coordinator
            self._watch(now)

    def _greet(self, now: float) -> None:
        if self.contact.silent(now) >= self.connect:
            self._unreachable(now)
            return
        self.outbox.append(self.hello)
        self._next_beat = min(now + REPEAT, self.contact.heard + self.connect)

    def _watch(self, now: float) -> None:
        """Say once that the coordinator is silent. Before the first plan nothing can go on."""
        silent = self.contact.silent(now)
        if silent > self.suspect and not self._missed:
            self._missed = True
            text = f"the coordinator at {self.address} has been silent for {silent:.1f} s; "
            self.news.append(
                AwayNews(text + "training goes on. If it ended, start it again with its --journal")
            )
        self.unreachable = silent > self.patience
        if self.unreachable and not self.epoch:
            self._unreachable(now)

    def stuck(self, since: float, now: float) -> None:
        """Training has stood still since then. A lost rank would look like this, and only the
        coordinator could tell or replace it: the end, if it has been silent as long."""
        if now - max(self.contact.heard, since) > self.patience:
            self._unreachable(now)

    def _unreachable(self, now: float) -> None:
        self.unreachable = True
        self._fail(self.contact.error(now))

    def _fail(self, error: GradsumError, tensor: str = "") -> None:
        if not tensor:
            self.ended = True
            self._requests.reject(error)
        self.news.append(FailureNews(error, tensor))

    def fetch(self, table: int, now: float) -> None:
        """Ask for the plan and the table from ``table`` on, at most once a second."""
        if self._plan_due == float("inf"):
            self.outbox.append(plans.FetchPlan(table))
            self._plan_due = now + REPEAT

    def received(self, message: Any, table: int, fence: int, now: float) -> None:
        """A message of the coordinator; ``table`` and ``fence``: how far this worker is."""
        if self._foreign(message, now):
            return
        if self._missed:
            self._missed = self.unreachable = False
            after = f"after {self.contact.silent(now):.1f} s"
            self.news.append(AwayNews(f"the coordinator at {self.address} answers again, {after}"))
        self.contact.hear(now)
        if self.welcome is None and not isinstance(message, BEFORE):
            return  # the welcome was lost: the next hello brings it, and this again
        match message:
            case control.Welcome():
                self._welcomed(message, now)
            case control.Refusal() if self._leaving:
                self.gone = True  # a goodbye was heard, its answer lost, and we are forgotten
            case control.Refusal() if self.gone:
                pass  # the job is over, or goes on without us
            case control.Refusal() if self._given_up(message):
                text = "the job has given this process up: it was silent for too long or cut off"
                hint = "the coordinator's log says which; gradsum.run comes back by itself"
                self._fail(Evicted(text, peer=self.address, hint=hint))
            case control.Refusal():
                self._fail(Refused(message.message, peer=self.address, hint=message.hint))
            case control.Waiting():
                self.news.append(WaitingNews(message.text))
            case plans.PlanMessage():
                self._plan(message, message.fence)
            case plans.Go():
                self._plan(message.plan, message.number)
            case plans.Fence() if message.epoch > self.epoch:
                self.fetch(table, now)  # the GO of the fence before it was lost
            case plans.Fence():
                self.news.append(FenceNews(message))
            case plans.Consume():
                self.news.append(TargetNews(message))
            case control.TableMessage():
                specs = tuple(map(parse_spec, message.specs))
                self.news.append(TableNews(message.start, specs))
            case control.Firings():
                self._requests.merged(message.group)
                self.news.append(FiringsNews(message.group, message.counts))
            case control.Dump():
                self.news.append(DumpNews(message.reason))
            case control.HeartbeatReply():
                self._level(message, table, fence, now)
            case control.Left():
                self._departed(frozenset({message.rank}))
            case control.Failed() if message.req == 0:
                self._fail(error_of(message), message.tensor)
            case control.Failed() | control.Registered() | control.Gathered():
                self._requests.answered(message)

    def _foreign(self, message: Any, now: float) -> bool:
        """Another coordinator has answered (E9). While ours lives it is passed over, with a word;
        in its place it is the end, since it does not know the job."""
        other = getattr(message, "coordinator", "")
        if self.welcome is None or other in ("", self.welcome.coordinator):
            return False
        text = f"another coordinator ({other}) answers at {self.address}"
        if self.contact.silent(now) > self.suspect:
            hint = "start the job again; one that is started with the --journal of the last goes on"
            self._fail(PeerLost(text, peer=self.address, hint=hint))
        elif not self._warned:
            self._warned = True
            self.news.append(
                AwayNews(
                    f"{text} and is not listened to while ours ({self.welcome.coordinator}) lives"
                )
            )
        return True

    def _given_up(self, message: control.Refusal) -> bool:
        """Whether our own coordinator no longer knows us, in a job that goes on without some."""
        welcome = self.welcome
        ours = welcome is not None and message.coordinator == welcome.coordinator
        return ours and welcome is not None and welcome.least > 0

    def _welcomed(self, message: control.Welcome, now: float) -> None:
        if self.welcome is None:
            self._next_beat = now + message.heartbeat
            self.suspect = max(self.suspect, 2 * message.heartbeat)
            if message.late:
                self.news.append(LateNews(message.rank, message.world))
        self.welcome = message
        self.hello = self.hello._replace(token=message.token, rank=message.rank)

    def _plan(self, message: PlanMessage, fence: int) -> None:
        """A process accepts plans of one coordinator id only (E9), and only those that name it."""
        self._plan_due = float("inf")
        welcome = self.welcome
        if welcome is None or message.coordinator != welcome.coordinator:
            return
        if (welcome.rank, welcome.incarnation) not in message.members:
            return
        self._entering = False
        self.epoch = max(self.epoch, message.epoch)
        self.news.append(PlanNews(message, fence))

    def _level(self, reply: control.HeartbeatReply, table: int, fence: int, now: float) -> None:
        self._departed(frozenset(reply.left))
        if reply.epoch > self.epoch or reply.table > table or reply.fence > fence:
            self.fetch(table, now)

    def _departed(self, ranks: frozenset[int]) -> None:
        if self.welcome is not None and self.welcome.rank in ranks:
            self.gone = True
        fresh = ranks - self.left
        if fresh:
            self.left |= fresh
            self.news.append(LeftNews(self.left))

"""The server's side of the coordinator protocol. No I/O.

Received messages become entries of ``events`` for the engine; messages to send go to ``outbox``.

- A job continues without its coordinator: while workers are connected, its silence is only logged.
- Without workers a server of one job (``once``) exits. Any other server says hello again and waits
  for the next coordinator, without a time limit.
- Nothing is served before a plan names this server's incarnation (I4).
- Plans are accepted only from the coordinator that sent the Welcome (E9).
"""

from __future__ import annotations

from typing import Any, Final

from gradsum.errors import Refused, Unreachable
from gradsum.proto import control, plans
from gradsum.repeated_warning import Reminder
from gradsum.scheduler.plan.levels import local_server_index
from gradsum.scheduler.plan.plan import Plan
from gradsum.scheduler.plan.table import parse_spec
from gradsum.server.protocol.events import Adopt, Event, Extend, Parted, Reset

HELLO_REPEAT: Final = 1.0  # s between two Hellos until one is answered
FETCH_REPEAT: Final = 0.2  # s between two requests for plan and table
IDLE: Final = (
    "no worker of job {!r} on this machine pushes to this relay yet; those with GRADSUM_LOCAL=off "
    "never will"
)
IDLE_SHARD: Final = (
    "this relay shard is idle in job {!r}: several shards are used only while every worker of the "
    "job pushes to a relay (GRADSUM_LOCAL=relay)"
)
WAITS: Final = "waits for a job"
SERVES: Final = "serves a job"
ALONE: Final = "serves a coordinator of one job"
"""What a server tells the agent that has started it."""

SURE: Final = 4  # heartbeats of which a live coordinator has answered at least one


class CoordinatorProtocol:
    """hello: this server's first message; connect: seconds until it must be answered."""

    __slots__ = (
        "_address",
        "_connect",
        "_fetch_due",
        "_heard",
        "_members",
        "_next_beat",
        "_noted",
        "_once",
        "_reminder",
        "_served",
        "dump",
        "events",
        "hello",
        "missing",
        "notes",
        "outbox",
        "over",
        "state",
        "welcome",
    )

    def __init__(
        self, hello: control.Hello, address: str, connect: float, once: bool, now: float
    ) -> None:
        self.hello = hello
        self.welcome: control.Welcome | None = None
        self.outbox: list[Any] = [hello]
        self.events: list[Event] = []
        self.notes: list[str] = []
        self.over: control.JobEnd | None = None
        self.dump = ""  # why a flight record was requested
        self.state = ""  # what an agent is told
        self.missing = ""  # why the coordinator's host name cannot be resolved
        self._address = address
        self._connect = connect
        self._once = once
        self._heard = now
        self._served = float("-inf")
        self._members: frozenset[tuple[int, int]] = frozenset()  # of the last plan
        self._noted = ""  # topic of the last note about a silent or foreign coordinator
        self._reminder = Reminder()
        self._next_beat = now + HELLO_REPEAT
        self._fetch_due = now

    def claim_shard(self, shard: int, shards: int) -> None:
        """Introduce this process as one shard of a relay. Call it before anything is sent."""
        self.hello = self.hello._replace(rank=shard, world=shards)
        self.outbox[:] = [self.hello]

    def next_deadline(self) -> float:
        """When ``tick`` is due."""
        return self._next_beat

    def misses(self, now: float, limit: float) -> bool:
        """Whether the coordinator has been silent for ``limit`` seconds, or is lost."""
        return now - self._heard > limit or self._heard == float("inf")

    def moved(self) -> None:
        """There is a new connection: messages sent on the old one are lost."""
        if self.welcome is None:
            self.outbox.append(self.hello)

    def serves(self, now: float) -> None:
        """A worker of the plan has sent a message."""
        self._served = now

    def fetch(self, table: int, now: float) -> None:
        """Request the plan and the table from ``table`` on, at a limited rate."""
        if now >= self._fetch_due:
            self._fetch_due = now + FETCH_REPEAT
            self.outbox.append(plans.FetchPlan(table))

    def tick(self, now: float, epoch: int, table: int, digest: bytes, info: dict[str, Any]) -> None:
        """Send a Hello or a heartbeat. Raises Unreachable if this server has to exit."""
        if now < self._next_beat:
            return
        silent, late = now - self._heard, now - self._next_beat
        if self.welcome is None:
            self._next_beat = now + HELLO_REPEAT
            self.outbox.append(self.hello)
            if silent > self._connect and late < self._connect / 2:  # else this process was paused
                gone = self._gone(f"does not answer ({silent:.0f} s)")
                if self.state != WAITS:
                    raise gone
                self.notes.append(f"{gone.message}; waiting for it to come back")
                self._forget()
            return
        self._next_beat = now + self.welcome.heartbeat
        self.outbox.append(
            control.Heartbeat(self.welcome.token, 0, epoch, table, digest, 0.0, info)
        )
        if silent > self.welcome.lease and late < self.welcome.lease / 2:  # else it was paused
            gone = self._gone(f"has been silent for {silent:.1f} s")
            if now - self._served <= self.welcome.lease:
                self._note("silent", f"{gone.message}; the job continues without it")
                return
            if self._once:
                raise gone
            self.notes.append(f"{gone.message}; waiting for it to come back")
            self._forget()

    def _gone(self, how: str) -> Unreachable:
        return Unreachable(
            f"the coordinator at {self._address} {how}{self.missing and f': {self.missing}'}",
            peer=self._address,
            hint="is it running there? gradsum coordinator --bind HOST:PORT",
        )

    def _note(self, topic: str, text: str) -> None:
        """Log a text, once until the topic changes."""
        if self._noted != topic:
            self._noted = topic
            self.notes.append(text)

    def _foreign(self, message: Any, now: float) -> bool:
        """Whether the message comes from another coordinator while this server's own one is alive:
        then it is ignored (E9)."""
        other = getattr(message, "coordinator", "")
        if self.welcome is None or other in ("", self.welcome.coordinator):
            return False
        if now - self._heard > SURE * self.welcome.heartbeat:
            return False
        self._note(
            other,
            f"another coordinator ({other}) answers at {self._address} and is "
            f"ignored while coordinator {self.welcome.coordinator} is alive",
        )
        return True

    def _forget(self) -> None:
        self.welcome = None
        self.hello = self.hello._replace(token=b"")
        self._heard = float("inf")
        self._members = frozenset()
        self.events.append(Reset())

    def received(self, message: Any, epoch: int, table: int, now: float) -> None:
        """Take a message from the coordinator; epoch and table: the engine's current ones.

        Raises Refused if the coordinator does not accept this server.
        """
        if self._foreign(message, now):
            return
        if self._noted == "silent":
            self._note("", f"the coordinator at {self._address} answers again")
        self._heard = now
        match message:
            case control.Welcome():
                self._welcomed(message)
            case control.Refusal() if self.welcome is None:
                if not message.coordinator:  # else it asks for the Hello that is in flight
                    raise Refused(message.message, hint=message.hint)
            case control.Refusal():
                self._forget()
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
            case control.Dump():
                self.dump = message.reason
            case control.JobEnd():
                self.over = message
                self._reminder = Reminder()
                self._members = frozenset()
                self.events.append(Reset())
                self.notes.append(f"job {message.job!r} {'failed' if message.failed else 'ended'}")
            case control.Waiting() if self.welcome is None and self.hello.role == "server":
                self.state = WAITS  # only a service of several jobs lets a server wait
                self._note("idle", message.text)
            case control.Waiting():
                if self._reminder.due(0.0, now):
                    self.notes.append(message.text)

    def _welcomed(self, message: control.Welcome) -> None:
        if self.welcome is None:
            text = f"{self.hello.role} {message.rank} ready on {self.hello.data}"
            self.notes.append(text)
            self.state = SERVES if self.state in (WAITS, SERVES) else ALONE
        self.welcome = message
        self.hello = self.hello._replace(token=message.token)

    def _adopt(self, message: plans.PlanMessage) -> None:
        welcome = self.welcome
        if welcome is None or message.coordinator != welcome.coordinator:
            return
        if self._members and self._members.isdisjoint(message.members):
            self.events.append(Reset())  # the end of the last job was missed
        self._members = frozenset(message.members)
        event = place_in(message, welcome.incarnation)
        if event is None:
            if self.hello.role == "relay":  # until a worker of its machine joins the job
                self.events.append(Reset())
                text = IDLE_SHARD if self.hello.rank else IDLE
                self._note(f"idle in {message.job}", text.format(message.job))
            return
        if event.above is None:  # the new number of a server may have been missed
            number = message.servers[event.index].number
            self.welcome = welcome._replace(rank=number)
        self.events.append(event)
        self.outbox.append(plans.PlanAck(message.epoch))


def place_in(message: plans.PlanMessage, incarnation: int) -> Adopt | None:
    """The plan as a server or relay sees it; None if it is not in it."""
    for place, info in enumerate(message.servers):
        if info.incarnation == incarnation:
            return Adopt(Plan.of(message), place)
    for machine in message.machines:
        for life, info in enumerate(machine.relays):
            if info.incarnation == incarnation:
                place = local_server_index(machine, life)
                return Adopt(Plan.for_relay(message, machine), place, Plan.of(message))
    return None

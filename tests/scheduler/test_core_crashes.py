"""A coordinator that is killed again and again, at any event, with its last messages lost.

Small members do what real ones do: they repeat what is not answered, fetch what they have missed,
pass fences. Whatever the moment of a crash, before or after its record was written, all must get
through the same script with the same keys and values, and no number may be used twice.
"""

from __future__ import annotations

import random
from typing import Any

import pytest

from gradsum.proto.control import (
    Failed,
    Firings,
    Gather,
    Gathered,
    Heartbeat,
    HeartbeatReply,
    Leave,
    Left,
    Refusal,
    Register,
    Registered,
    TableMessage,
    Welcome,
    WindowReport,
)
from gradsum.proto.plans import (
    AtFence,
    Consume,
    Consumed,
    Fence,
    FenceAck,
    FetchPlan,
    Go,
    PlanAck,
    PlanMessage,
)
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.members.events import Received, Send, Tick

from .driver import hello, spec
from .journal_driver import JournalDriver

BEAT = 0.5


class Peer:
    """A member of either role; ``name`` changes with every connection."""

    def __init__(self, role: str, place: int) -> None:
        self.hello = hello(role, place)
        self.place = place
        self.connection = 0
        self.welcome: Welcome | None = None
        self.epochs = [0]
        self.outbox: list[Any] = []

    @property
    def name(self) -> bytes:
        return b"%s%d.%d" % (self.hello.role.encode(), self.place, self.connection)

    def beat(self, step: int = 0) -> None:
        if self.welcome is None:
            self.outbox.append(self.hello)
        else:
            token, epoch = self.welcome.token, self.epochs[-1]
            self.outbox.append(Heartbeat(token, step, epoch, 0, b"", 0.0, {}))

    def adopt(self, plan: PlanMessage) -> None:
        assert plan.epoch >= self.epochs[-1] or isinstance(self, Worker)
        if plan.epoch > self.epochs[-1]:
            self.epochs.append(plan.epoch)

    def hear(self, message: Any) -> None:
        assert not isinstance(message, Refusal | Failed), message
        if isinstance(message, Welcome):
            assert self.welcome is None or self.welcome == message
            self.welcome = message
        elif isinstance(message, PlanMessage):
            self.adopt(message)
            if self.hello.role == "server":
                self.outbox.append(PlanAck(message.epoch))


class Worker(Peer):
    """Goes through its script: each request again with every beat until it is answered."""

    def __init__(self, place: int) -> None:
        super().__init__("worker", place)
        self.script: list[Any] = [
            Register(1, "g", (spec("a", 2, pack="g"), spec("b", 2, pack="g"))),
            WindowReport("g", {0: 1, 1: 1}, (1, 0)),
            Gather(2, "barrier", 1, b"%d" % place),
            Register(3, "", (spec(f"own {place}", 2),)),
            Gather(4, "barrier", 2, b"%d" % place),
            Register(5, "g", (spec("c", 3),)),
            Gather(6, "other", 1, b"%d" % place),
            *(Gather(6 + turn, "barrier", 2 + turn, b"") for turn in range(1, 7)),
            Leave("done"),
        ]
        self.answers: list[Any] = []
        self.step = 0
        self.fence: Fence | None = None
        self.target: int | None = None

    def beat(self, step: int = 0) -> None:
        fence = self.fence
        if fence is not None and self.step == fence.step:  # here its training rests
            super().beat(self.step)
            at = AtFence(fence.number, {0: fence.step})
            self.outbox.append(Consumed(fence.number) if self.target == fence.number else at)
            return
        self.step += self.epochs[-1] > 0
        super().beat(self.step)
        if self.epochs[-1] and self.script:
            self.outbox.append(self.script[0])

    def hear(self, message: Any) -> None:
        if isinstance(message, Refusal) and len(self.script) <= 1:
            message = Left(self.place)  # the job is over, and the answer to its goodbye was lost
        super().hear(message)
        match message:
            case Fence(number) if self.fence is None or number > self.fence.number:
                ok = self.step < message.step
                self.fence = message if ok else None
                self.outbox.append(FenceAck(number, ok, self.step))
            case Consume(number):
                self.target = number
            case Go(number, plan):
                self.adopt(plan)
                self.release(number)
            case PlanMessage():
                self.release(message.fence)
            case HeartbeatReply(epoch) if epoch > self.epochs[-1]:
                self.outbox.append(FetchPlan(0))
            case Left(rank) if rank != self.place:
                pass
            case Registered() | Gathered() | Firings() | Left():
                self._answered(message)

    def release(self, number: int) -> None:
        if self.fence is not None and number >= self.fence.number:
            self.fence = None

    def _answered(self, message: Any) -> None:
        wanted = self.script[0] if self.script else None
        fits = {Registered: Register, Gathered: Gather, Firings: WindowReport, Left: Leave}
        same = getattr(message, "req", 0) == getattr(wanted, "req", 0)
        if isinstance(wanted, fits[type(message)]) and same:
            self.answers.append(message)
            self.script.pop(0)


class World:
    """Two workers, two servers, and a coordinator that crashes at events drawn from the seed."""

    def __init__(self, seed: int, crashes: int) -> None:
        self.rng = random.Random(seed)
        self.driver = JournalDriver(workers=2, servers=2)
        self.workers = [Worker(rank) for rank in range(2)]
        self.peers: list[Peer] = [*self.workers, Peer("server", 0), Peer("server", 1)]
        self.crashes = sorted(self.rng.sample(range(5, 330), crashes))
        self.events = 0
        self.seen: dict[Any, Any] = {}

    def give(self, event: Any) -> None:
        """One event; at a crash it is lost, or its record is written and some messages are sent."""
        self.events += 1
        crash = bool(self.crashes) and self.events >= self.crashes[0]
        if crash and self.rng.random() < 0.3:
            self.crash()
            return
        sent = [action for action in self.driver.step(event) if isinstance(action, Send)]
        reach = self.rng.randint(0, len(sent)) if crash else len(sent)
        by_name = {peer.name: peer for peer in self.peers}
        for action in sent[:reach]:
            if action.peer in by_name:
                by_name[action.peer].hear(action.message)
            self.remember(action.message)
        if crash:
            self.crash()

    def remember(self, message: Any) -> None:
        """Keys and numbers of fences and epochs mean one thing for ever."""
        things: list[Any] = []
        if isinstance(message, TableMessage):
            things = list(enumerate(message.specs, message.start))
        elif isinstance(message, Fence):
            things = [(f"fence {message.number}", message)]
        elif isinstance(message, Go):
            things = [(f"epoch {message.plan.epoch}", message.plan)]
        for name, thing in things:
            assert self.seen.setdefault(name, thing) == thing

    def crash(self) -> None:
        self.crashes.pop(0)
        self.driver.restart(self.rng.choice((0.1, 1.0, 9.0)))
        for peer in self.peers:
            peer.connection += 1

    def run(self) -> None:
        for _ in range(400):
            for peer in self.rng.sample(self.peers, len(self.peers)):
                peer.beat()
                while peer.outbox:
                    self.give(Received(peer.name, peer.outbox.pop(0)))
            self.driver.now += BEAT
            self.give(Tick())
            if not any(worker.script for worker in self.workers) and not self.crashes:
                return
        pytest.fail(f"it hangs: {[worker.script[:1] for worker in self.workers]}")


@pytest.mark.parametrize(
    "first", [0, *(pytest.param(n, marks=pytest.mark.long) for n in (100, 200))]
)
def test_a_coordinator_killed_at_any_event_loses_no_state(first: int) -> None:
    for seed in range(first, first + 100):
        world = World(seed, crashes=seed % 4 + 1)
        world.run()
        one, two = world.workers
        for mine, other in zip(one.answers, two.answers, strict=True):
            if isinstance(mine, Gathered | Firings):
                assert mine == other, seed
        assert one.answers[0].keys == two.answers[0].keys == (0, 1)
        assert one.answers[3].keys != two.answers[3].keys
        assert one.answers[5].keys == two.answers[5].keys
        used = [peer.welcome.incarnation for peer in world.peers if peer.welcome]
        assert len(set(used)) == 4
        assert world.driver.core.phase is JobPhase.IDLE, seed

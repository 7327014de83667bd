"""Whole machines fail, leave and join (E2a), and the coordinator of many is late."""

import contextlib
import itertools
from types import SimpleNamespace

import pytest

from gradsum.proto.control import Enter, Heartbeat, Leave, MemberReport, Pulse, Welcome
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
from gradsum.scheduler.coordinator import daemon
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.members.events import Send, Tick
from gradsum.scheduler.coordinator.members.job_settings import Config
from gradsum.settings.table import Settings

from .driver import CoreDriver, digest, hello, relay

EACH = 8
MOMENT = 0.05


class Machines(CoreDriver):
    """Two machines whose processes answer at once, and beat with different phases."""

    def __init__(self, roles="srw", node=EACH, is_elastic=True):
        sizes = {"min_workers": EACH, "max_workers": 3 * EACH} if is_elastic else {}
        super().__init__(EACH * (1 + ("w" in roles)), 2 * EACH, probe_links=False, lease=3, **sizes)
        self.reports, self.node, self._read, self._moments = {}, node, 0, 0
        self.second = [self.add(role, EACH + index) for role in roles for index in range(EACH)]
        for role, index in itertools.product(dict.fromkeys(roles + "w"), range(EACH)):
            self.add(role, index)
        self.run(0.5)
        self.first_epoch = self.plan.epoch

    @property
    def plan(self):
        return self.core.job.plans.current

    def add(self, role, number):
        peer, machine, index = f"{role}{number}".encode(), f"m{number // EACH}", number % EACH
        greetings = {
            "s": hello("server", number),
            "r": relay(number)._replace(rank=index, world=EACH),
            "w": hello("worker", number, node_rank=index, node_size=EACH),
        }
        self.send(peer, greetings[role]._replace(machine=machine))
        self.reports[peer] = MemberReport(loops=True, node=self.node)
        return peer

    def beat(self, peer):
        self.send(peer, Heartbeat(self.tokens[peer], 1, 1, 0, digest(), 0, {}, self.reports[peer]))

    def run(self, seconds):
        for _ in range(round(seconds / MOMENT)):
            self.wait(MOMENT)
            self._moments += 1
            for peer in list(self.reports)[self._moments % 10 :: 10]:
                self.beat(peer)
            while self._read < len(self.actions):
                action, self._read = self.actions[self._read], self._read + 1
                if isinstance(action, Send) and action.peer in self.reports:
                    self._answer(action.peer, action.message)

    def _answer(self, peer, message):
        match message:
            case PlanMessage():
                self.send(peer, PlanAck(message.epoch))
            case Fence(number):
                self.send(peer, FenceAck(number, True, 1), AtFence(number, {}))
            case Consume(number):
                self.send(peer, Consumed(number))

    def end(self, peer, how):
        if how == "drain":
            self.reports[peer] = MemberReport(drains=True)
            self.beat(peer)
            return
        del self.reports[peer]
        if how == "leave":
            self.send(peer, Leave("shutdown"))
        if how != "silence":
            self.close(peer)

    def list_new_plans(self):
        return [plan for plan in self.got(b"s0", PlanMessage) if plan.epoch > self.first_epoch]


def lose_machine(job, how):
    for peer in job.second:
        job.end(peer, how)
        job.run(0 if how == "silence" else MOMENT)
    job.run(3.5 if how == "silence" else 1.1)


@pytest.mark.parametrize("how", ["silence", "kill", "leave"])
@pytest.mark.parametrize(("roles", "node"), [("srw", EACH), ("wrs", EACH), ("sw", 0), ("s", 0)])
def test_e2a_a_lost_machine_causes_one_forced_plan_and_one_that_rebalances(roles, node, how):
    job = Machines(roles, node, is_elastic="w" in roles)
    assert bool(job.plan.machines) == ("r" in roles)
    lose_machine(job, how)
    forced, balanced = job.list_new_plans()
    assert (len(forced.members), len(forced.lost)) == (EACH, EACH)
    assert job.plan.epoch == balanced.epoch == job.first_epoch + 2
    assert {member.peer for member in job.core.members.everyone()} == job.reports.keys()


def test_e2a_a_static_job_fails_without_a_further_plan():
    job = Machines(is_elastic=False)
    lose_machine(job, "silence")
    assert (job.core.phase, job.list_new_plans()) == (JobPhase.FAILED, [])


def test_e2a_the_servers_of_a_machine_drain_at_one_fence():
    job = Machines("s")
    lose_machine(job, "drain")
    (plan,) = job.list_new_plans()
    assert {server.machine for server in plan.servers if server.incarnation} == {"m0"}


@pytest.mark.parametrize(("how", "delay"), [("silence", 0), ("kill", 0), ("leave", 0.2)])
def test_e2a_one_lost_process_takes_no_other_with_it_and_hardly_waits(how, delay):
    job = Machines("sw")
    job.end(b"s8", how)
    for _ in range(80):
        job.run(MOMENT * (len(job.core.members.servers) == 2 * EACH))
    job.run(delay)
    assert len(job.got(b"w0", Go)[0].plan.lost) == 1
    assert {member.peer for member in job.core.members.everyone()} == job.reports.keys()


def test_e2a_a_withheld_plan_cannot_be_fetched():
    job = Machines("s")
    job.end(b"s8", "leave")
    job.send(b"s0", FetchPlan(0))
    assert job.list_new_plans() == []


def test_a_joining_machine_causes_three_plans():
    job = Machines()
    for role, number in itertools.product("srw", range(2 * EACH, 3 * EACH)):
        peer = job.add(role, number)
        if role == "w":
            job.beat(peer)
            job.send(peer, Enter(number))
        job.run(0.1)
    assert len(job.list_new_plans()) == 3
    assert len(job.plan.members) == len(job.plan.servers) == len(job.plan.machines) == 3 * EACH


def test_an_unacknowledged_plan_is_repeated_at_growing_intervals():
    job = CoreDriver()
    job.gather_members()
    job.wait(15.0, beat=(b"s0", b"w0", b"w1"))
    assert len(job.got(b"s0", PlanMessage)) == 5


def test_the_heartbeat_interval_follows_the_members_that_have_come():
    job = CoreDriver(workers=2, servers=1, heartbeat=0.01)
    for index in range(6):
        job.send(b"s%d" % index, hello("server", index))
        job.send(b"r%d" % index, relay(index, f"m{index}"))
    for _ in range(2):
        job.beat(b"s0")
    assert [(w.heartbeat, w.lease) for w in job.got(b"s0", Welcome)] == [(0.01, 10), (0.02, 20)]


def test_a_reconnect_is_answered_with_a_welcome():
    job = CoreDriver()
    job.start()
    job.tokens[b"again"] = job.tokens[b"w0"]
    job.beat(b"again")
    assert job.last(b"again", Welcome).rank == 0


@pytest.mark.parametrize("lateness", [3.0, 6.0, 15.0])
def test_a_coordinator_that_is_always_late_evicts_only_the_dead(lateness):
    job = CoreDriver(workers=3, min_workers=1)
    job.send(b"w1", hello("worker", 1, pulse=b"pulse"))  # it holds the interpreter lock
    job.start()
    for _ in range(5):
        job.now = job.core.next_deadline()
        job.beat(b"w0")
        job.beat(b"s0")  # its acknowledgments stay unread
        job.send(b"pulse", *job.got(b"pulse", Pulse)[-1:])
        job.now += lateness
        job.step(Tick())
    assert {member.peer for member in job.core.members.everyone()} == {b"w0", b"w1", b"s0"}


def test_under_lasting_load_deadlines_are_checked_once_all_peers_have_been_read(monkeypatch):
    monkeypatch.setattr(daemon, "BATCH_SIZE", 4)
    with contextlib.ExitStack() as sockets:
        busy = daemon.CoordinatorDaemon(
            sockets, Settings(), "127.0.0.1", 0, Config(2, 1), False, None, None
        )
        peers, events = itertools.cycle(range(9)), []
        busy._receive = lambda: busy._senders.add(next(peers)) or True
        busy._route = lambda event: events.append(event) or []
        busy._next_deadline = lambda: 0.0
        busy._status_line = SimpleNamespace(soon=lambda: None)
        ticks = [busy._wake() or len(events) for _ in range(10)]
    assert ticks == [0, 0, 0, 0, 1, 1, 1, 1, 1, 2]

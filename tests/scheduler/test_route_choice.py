"""Relays that stand by, and their return, through the whole core (L6)."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from gradsum.proto.control import (
    ChooseRoute,
    Enter,
    Failed,
    Heartbeat,
    Joined,
    MemberReport,
    Register,
    Registered,
    Waiting,
)
from gradsum.proto.plans import (
    IMMEDIATE,
    AtFence,
    Consumed,
    Fence,
    FenceAck,
    PlanAck,
    PlanMessage,
)
from gradsum.scheduler.coordinator.changes import next_plan
from gradsum.scheduler.coordinator.changes.relay_demand import RelayDemand
from gradsum.scheduler.coordinator.changes.route_choice import DIRECT_TIMEOUT
from gradsum.scheduler.plan.policy import Policy, make_shard_route
from gradsum.scheduler.plan.table import TensorSpec

from .driver import hello, relay, spec
from .journal_driver import JournalDriver

MIB = 1 << 20
LIMIT = 5.0  # seconds for a relay to be replaced
ALL = (0, 1, 2, 3)
CODED = spec("coded", 256)._replace(wire="int8/256")


def dense(name: str, nbytes: int, **policy: Any) -> TensorSpec:
    return spec(name, nbytes // 4)._replace(policy=Policy(**policy))


def shard(name: str, nbytes: int = 64) -> TensorSpec:
    return dense(name, nbytes, ranks=(0, 2), route=make_shard_route(0, 2))


class Job(JournalDriver):
    """Two machines, each with two workers and the relay of their launcher, and two servers."""

    def __init__(self, explicit: tuple[int, ...] = (), memory: int = 0, **config: Any) -> None:
        super().__init__(4, 2, **{"replacement": LIMIT, "lease": 100.0} | config)
        self.requests = itertools.count(1)
        self.daemons = [b"s0", b"s1", b"r0", b"r1"]
        for index in range(2):
            self.send(b"s%d" % index, hello("server", index, machine=f"m{index}"))
            self.send(b"r%d" % index, relay(index, f"m{index}", launcher="l", memory=memory))
        for rank in ALL:
            self.add_worker(rank, auto_relay=rank not in explicit)
        self.acknowledge()
        assert len(self.plan.machines) == 2
        self.clear()

    def add_worker(self, rank: int, auto_relay: bool = True) -> None:
        place = {"machine": f"m{rank // 2}", "local": "relay", "launcher": "l"}
        self.send(b"w%d" % rank, hello("worker", rank, auto_relay=auto_relay, **place))

    @property
    def plan(self) -> PlanMessage:
        return self.core.job.plans.current

    @property
    def fence(self) -> Fence | None:
        return self.core.job.plans.fences.current

    def acknowledge(self) -> None:
        for peer in self.daemons:
            for plan in self.got(peer, PlanMessage)[-1:]:
                self.send(peer, PlanAck(plan.epoch))

    def idle(self, seconds: float) -> None:
        """Let time pass, with heartbeats of all members."""
        self.wait(seconds, beat=(*self.daemons, *self.worker_peers))

    def add(self, *specs: TensorSpec) -> Registered | Failed:
        self.send(b"w0", Register(req := next(self.requests), "", specs))
        return self.find_reply(req)

    def ask(self, direct: bool) -> int:
        self.send(b"w0", ChooseRoute(req := next(self.requests), direct))
        return req

    def find_reply(self, req: int) -> Any:
        replies = (*self.got(b"w0", Registered), *self.got(b"w0", Failed))
        return next((reply for reply in replies if reply.req == req), None)

    def finish(self, ranks: tuple[int, ...] = ALL) -> PlanMessage:
        """Pass the open fence, and return the plan in force."""
        number, peers = self.fence.number, [b"w%d" % rank for rank in ranks]
        for peer in peers:
            self.send(peer, FenceAck(number, True, 0), AtFence(number, {}))
        for peer in peers:
            self.send(peer, Consumed(number))
        self.acknowledge()
        assert self.plan.fence == number
        return self.plan

    def go_direct(self) -> Job:
        self.ask(True)
        assert self.finish().direct == ALL
        self.add(shard("first"))
        self.clear()
        return self


@pytest.mark.parametrize(
    ("other", "shard_bytes", "is_needed"),
    [
        (dense("loss", 4), 64, False),
        (dense("metrics", MIB), 64, False),
        (dense("gradient", MIB + 4), 64, True),
        (dense("gradient", 2 * MIB), 16 * MIB, False),
        (dense("gradient", 2 * MIB + 4), 16 * MIB, True),
        (dense("across machines", 9 * MIB, ranks=(1, 3)), 64, False),
        (dense("within a machine", 9 * MIB, ranks=(0, 1)), 64, True),
        (dense("weights", 9 * MIB, kind="broadcast"), 64, False),
        (spec("counts", 9 * MIB, dtype="int32"), 64, False),
        (spec("half", 8, dtype="bfloat16"), 64, False),
        (spec("complex", 8, dtype="complex32")._replace(wire="float16"), 64, False),
        (spec("cast", 8)._replace(wire="float16"), 99 * MIB, True),
        (CODED, 99 * MIB, True),
    ],
)
def test_l6a_the_table_decides_whether_relays_are_needed(
    other: TensorSpec, shard_bytes: int, is_needed: bool
) -> None:
    demand = RelayDemand().add([other, shard("s", shard_bytes)], lambda ranks: ranks == (0, 1))
    assert demand.needs_relays == is_needed


def test_l6_one_ranks_request_is_answered_when_the_direct_plan_is_in_force() -> None:
    job = Job()
    req = job.ask(True)
    assert (job.fence.step, job.fence.required, job.find_reply(req)) == (IMMEDIATE, False, None)
    plan = job.finish()
    assert (plan.machines, plan.direct, job.find_reply(req)) == ((), ALL, Registered(req, ()))
    assert [peer for peer, _ in job.last(b"s0", PlanMessage).tokens] == list(ALL)
    job.add(shard("a"), dense("loss", 4))
    job.idle(3.0)
    assert job.fence is None and job.find_reply(job.ask(True))
    assert [each["stands_by"] for each in job.core.status()["relays"]] == [True, True]
    assert not any(member.is_relay for member in job.core.members.list_working())
    assert not job.logs("warning")


def test_l6_shards_alone_take_the_direct_route_at_a_step() -> None:
    job = Job()
    job.add(dense("loss", 4))
    assert job.fence is None
    job.add(shard("a"))
    assert job.fence.step == 1
    assert job.finish().direct == ALL


@pytest.mark.parametrize("cause", ["explicit", "deterministic", "coded", "large", "asked"])
def test_l6_a_job_that_keeps_its_relays_answers_at_once(cause: str) -> None:
    job = Job(explicit=(3,) * (cause == "explicit"), deterministic=cause == "deterministic")
    job.add(*{"coded": [CODED], "large": [dense("g", 9 * MIB)]}.get(cause, []))
    assert cause != "asked" or job.find_reply(job.ask(False))
    assert job.find_reply(job.ask(True))
    job.add(shard("a"))
    job.wait(1.0)
    assert not job.got(b"w0", Fence)


def test_l6c_a_refused_fence_is_retried_until_the_deadline_and_then_waits_for_a_step() -> None:
    job = Job()
    req, start, attempts = job.ask(True), job.now, 0
    while not job.find_reply(req):
        if job.fence is not None and job.fence.step == IMMEDIATE:
            job.send(b"w1", FenceAck(job.fence.number, False, 0))
            attempts += 1
        job.idle(0.1)
    assert attempts > 5 and job.now - start == pytest.approx(DIRECT_TIMEOUT, abs=0.5)
    assert job.plan.machines and not job.logs("warning")
    for peer in job.worker_peers:
        job.beat(peer, step=1)
    assert job.finish().direct == ALL


def test_l6a_compression_during_the_fence_keeps_the_relays() -> None:
    job = Job()
    job.ask(True)
    job.add(CODED)
    assert len(job.finish().machines) == 2


def test_l6b_a_request_for_relays_outlasts_a_direct_plan_that_is_committed() -> None:
    job = Job()
    job.ask(True)
    job.come_to_fence(*job.worker_peers)
    job.add(CODED)
    req = job.ask(False)
    job.acknowledge()
    assert (job.plan.direct, job.find_reply(req)) == (ALL, None)
    assert (job.fence.step, job.fence.required) == (IMMEDIATE, True)
    plan = job.finish()
    assert ([m.ranks for m in plan.machines], plan.direct) == ([(0, 1), (2, 3)], ())
    assert job.find_reply(req) == Registered(req, ())


def test_l6a_relays_that_have_returned_for_large_sums_stay() -> None:
    job = Job().go_direct()
    job.add(dense("g", 2 * MIB))
    assert len(job.finish().machines) == 2
    for _ in range(2):
        job.add(shard(f"s{job.now}", 99 * MIB))
        job.wait(1.0)
        assert job.fence is None and job.find_reply(job.ask(True))
        job.restart()
        job.back(*job.daemons, *job.worker_peers, epoch=job.plan.epoch)
        job.acknowledge()


def test_l6a_a_rank_can_wait_for_the_relays_that_its_large_sum_brings_back() -> None:
    job = Job().go_direct()
    job.add(dense("g", 2 * MIB))
    req = job.ask(True)
    assert (job.fence.step, job.find_reply(req)) == (IMMEDIATE, None)
    assert len(job.finish().machines) == 2
    assert job.find_reply(req) == Registered(req, ())


def test_l6a_large_sums_do_not_count_once_the_shards_of_the_step_are_known() -> None:
    job = Job().go_direct()
    job.add(dense("g", 2 * MIB))
    job.add(shard("s", 99 * MIB))
    assert job.finish().direct == ALL
    assert job.fence is None


def test_l6c_relays_return_although_a_rank_has_called_join() -> None:
    job = Job().go_direct()
    job.send(b"w3", Joined(1))
    req = job.ask(False)
    assert job.fence.step == IMMEDIATE
    assert [m.ranks for m in job.finish((0, 1, 2)).machines] == [(0, 1), (2, 3)]
    assert job.find_reply(req)


def test_l6c_a_job_that_cannot_change_its_plan_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    job = Job().go_direct()
    monkeypatch.setattr(next_plan, "MAX_FENCED", 0)
    assert "GRADSUM_LOCAL=relay" in job.find_reply(job.ask(False)).hint


def test_l6d_a_relay_that_stands_by_is_lost_and_replaced_without_a_trace() -> None:
    job = Job().go_direct()
    before = job.plan
    job.close(b"r0")
    job.wait(3 * LIMIT, beat=(b"s0", b"s1", *job.worker_peers))  # the other relay is silent
    job.send(b"r2", relay(2, "m0", launcher="l"))
    assert job.plan == before and job.fence is None
    assert not (job.logs("warning") or job.got(b"w0", Failed) or job.got(b"w0", Waiting))


@pytest.mark.parametrize("is_replaced", [True, False])
def test_l6c_the_return_waits_for_a_missing_relay_for_a_time(is_replaced: bool) -> None:
    job = Job().go_direct()
    job.close(b"r0")
    job.daemons.remove(b"r0")
    req = job.ask(False)
    job.wait(LIMIT - 1.0)
    assert job.fence is None
    if is_replaced:
        job.send(b"r2", relay(2, "m0", launcher="l"))
        job.daemons.append(b"r2")
    else:
        job.wait(1.5)
    served = [m.ranks for m in job.finish().machines]
    assert served == ([(0, 1), (2, 3)] if is_replaced else [(2, 3)])
    assert job.find_reply(req)


def test_l6d_relays_limit_the_size_of_a_job_only_if_it_needs_them() -> None:
    job = Job(memory=8 * MIB).go_direct()
    assert isinstance(job.add(shard("s", 99 * MIB)), Registered)
    assert "the relay of each machine" in job.add(CODED).hint
    assert job.fence is None


def test_l6_the_route_survives_a_restart_and_the_loss_of_a_server() -> None:
    job = Job().go_direct()
    job.restart()
    job.daemons.remove(b"s1")
    alive = (*job.daemons, *job.worker_peers)
    job.back(*alive, epoch=job.plan.epoch)
    job.acknowledge()
    job.wait(101.0, beat=alive)
    job.acknowledge()
    assert (job.plan.direct, len(job.plan.lost)) == (ALL, 1)
    assert job.finish().direct == ALL
    job.add(CODED)
    req = job.ask(False)
    assert len(job.finish().machines) == 2 and job.find_reply(req)


@pytest.mark.parametrize("auto_relay", [True, False])
def test_l6_a_machine_that_joins_gets_the_route_of_the_job_unless_it_wants_relays(
    auto_relay: bool,
) -> None:
    job = Job(min_workers=2, max_workers=6).go_direct()
    job.send(b"r2", relay(2, "m2", launcher="l"))
    job.daemons.append(b"r2")
    assert job.fence is None
    job.add_worker(4, auto_relay)
    for peer in (*job.worker_peers, b"w4"):
        beat = Heartbeat(job.tokens[peer], 0, 0, 0, b"", 0.0, {}, MemberReport(loops=True))
        job.send(peer, beat)
    job.send(b"w4", Enter(4))
    plan = job.finish()
    assert (plan.direct, len(plan.machines)) == (((*ALL, 4), 0) if auto_relay else ((), 3))

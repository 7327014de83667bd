"""Immediate fences through the whole core: plan changes in jobs whose steps stand still (E10)."""

from __future__ import annotations

from typing import Any

import pytest

from gradsum.proto.control import Enter, Heartbeat, Joined, Leave, MemberReport
from gradsum.proto.plans import (
    IMMEDIATE,
    AtFence,
    Consume,
    Consumed,
    Fence,
    FenceAck,
    Go,
    PlanMessage,
    Replan,
)
from gradsum.scheduler.coordinator.changes.reconfiguration import ANSWER_TIMEOUT
from gradsum.scheduler.coordinator.changes.stopped_steps import FIRST_STEP_SECONDS
from gradsum.scheduler.plan.policy import Policy

from .driver import hello, spec
from .journal_driver import JournalDriver

NBYTES = 32_000_000


class Job(JournalDriver):
    """Two workers and two servers on machines of their own, and one tensor of NBYTES."""

    def __init__(self, step: int = 0, **config: Any) -> None:
        super().__init__(2, 2, **config)
        for index in range(2):
            self.send(b"s%d" % index, hello("server", index, host=f"s{index}"))
        for rank in range(2):
            self.send(b"w%d" % rank, hello("worker", rank, host=f"w{rank}"))
        self.acknowledge()
        self.first = self.last(b"w0", PlanMessage)
        self.register(b"w0", 1, spec("a", NBYTES // 4))
        self.steps, self.pushed = [step, step], 0
        self.info: dict[str, Any] = {}
        self.report = MemberReport()
        self.clear()

    def run(self, seconds: float, pushed: int = NBYTES, steps: int = 0) -> None:
        """Send heartbeats twice a second, each after so many more bytes and steps."""
        for _ in range(int(2 * seconds)):
            self.now += 0.5
            self.pushed += pushed
            self.steps = [step + steps for step in self.steps]
            for peer, step in zip(self.everybody, (0, 0, *self.steps), strict=True):
                info = self.info | {"pushed": self.pushed}
                self.send(
                    peer, Heartbeat(self.tokens[peer], step, 1, 0, b"", 0.0, info, self.report)
                )

    def open_fence(self) -> Fence:
        """Push without steps, request slices of 4096 bytes, and return the fence for them."""
        self.run(2)
        self.send(b"operator", Replan(1, 4096, 0))
        fence = self.last(b"w0", Fence)
        assert fence.step == IMMEDIATE
        return fence

    def finish(self) -> PlanMessage:
        """Pass the last fence, where rank 0 is one version ahead, and return the new plan."""
        number = self.last(b"w0", Fence).number
        self.send(b"w0", FenceAck(number, True, self.steps[0]), AtFence(number, {0: 8}))
        self.send(b"w1", FenceAck(number, True, self.steps[1]), AtFence(number, {0: 7}))
        for peer in self.worker_peers:
            assert self.last(peer, Consume).versions[0] == 7
            self.send(peer, Consumed(number))
        self.acknowledge()
        go = self.last(b"w1", Go)
        assert go.number == go.plan.fence == number
        return go.plan

    @property
    def fence_steps(self) -> list[int]:
        """The step of each fence that was announced."""
        return [fence.step for fence in dict.fromkeys(self.got(b"w0", Fence))]


@pytest.mark.parametrize("steps", [[0, 0], [3, 3], [3, 0]])
def test_the_slice_size_adapts_while_steps_stand_still(steps: list[int]) -> None:
    job = Job(auto_slices=True)
    job.steps, job.info = steps, {"uplink": 20e6, "load": 0.2}
    job.run(5)
    assert job.fence_steps[-1] == IMMEDIATE
    assert job.finish() == job.first._replace(
        epoch=2, fence=len(job.fence_steps), step=IMMEDIATE, slice_bytes=131072, versions=((0, 7),)
    )


def test_a_fence_at_a_step_that_does_not_come_is_replaced() -> None:
    job = Job(step=3)
    job.run(0.5)
    job.send(b"operator", Replan(1, 4096, 0))
    job.run(2)
    assert job.fence_steps == [4, IMMEDIATE]
    assert job.finish().slice_bytes == 4096


@pytest.mark.parametrize(("pushed", "steps"), [(0, 0), (NBYTES // 30, 0), (9 * NBYTES, 1)])
def test_idle_jobs_long_steps_and_advancing_steps_keep_their_fence(pushed: int, steps: int) -> None:
    job = Job(step=3)
    job.run(0.5)
    job.send(b"operator", Replan(1, 4096, 0))
    job.run(2 * FIRST_STEP_SECONDS, pushed, steps)
    assert job.fence_steps == [4]


def test_passes_over_the_tensors_are_counted_before_condensing() -> None:
    job = Job(step=3)
    job.run(0.5, pushed=0)
    job.send(b"operator", Replan(1, 4096, 0))
    for passes in range(1, 5):
        job.info = {"pushed_plain": passes * NBYTES}
        job.run(0.5, pushed=NBYTES // 4)
    assert job.fence_steps == [4, IMMEDIATE]


def test_few_bytes_are_enough_in_a_job_that_has_never_taken_a_step() -> None:
    job = Job()
    job.send(b"operator", Replan(1, 4096, 0))
    job.run(FIRST_STEP_SECONDS - 1, pushed=10)
    assert job.fence_steps == [1]
    job.run(2, pushed=10)
    assert job.fence_steps == [1, IMMEDIATE]


def test_packing_waits_for_a_step_and_is_overtaken() -> None:
    job = Job(step=3)
    job.run(2)
    job.send(b"operator", Replan(1, 1024, 64))
    job.run(2)
    assert job.fence_steps == [4]
    job.send(b"operator", Replan(2, 4096, 0))
    plan = job.finish()
    assert (plan.slice_bytes, plan.pack_bytes) == (4096, job.first.pack_bytes)
    assert job.fence_steps == [4, IMMEDIATE, 4]
    plan = job.finish()
    assert (plan.slice_bytes, plan.pack_bytes, plan.step) == (4096, 64, 4)


def test_workers_neither_join_nor_leave_at_an_immediate_fence() -> None:
    job = Job(step=3, min_workers=1, max_workers=3)
    job.report = MemberReport(loops=True)
    job.open_fence()
    job.send(b"w2", hello("worker", 2), Enter(2))
    job.report = MemberReport(loops=True, leaves=True)
    job.run(0.5)
    plan = job.finish()
    assert (plan.members, plan.joined) == (job.first.members, ())
    assert job.fence_steps == [IMMEDIATE, 4]


def test_a_refusal_releases_all_ranks_and_never_leads_to_a_step_that_one_may_not_reach() -> None:
    job = Job()
    job.steps = [3, 0]
    fence = job.open_fence()
    job.send(b"w1", FenceAck(fence.number, False, 0))
    assert job.last(b"w0", Go) == Go(fence.number, job.first)
    assert job.fence_steps == [IMMEDIATE]
    job.run(1)
    assert job.fence_steps == [IMMEDIATE, IMMEDIATE]
    assert job.finish().slice_bytes == 4096


def test_a_refused_change_takes_place_at_a_step_once_steps_advance() -> None:
    job = Job(step=3)
    job.send(b"w1", FenceAck(job.open_fence().number, False, 3))
    for peer in job.worker_peers:
        job.beat(peer, step=4)
    assert job.fence_steps == [IMMEDIATE, 5]
    assert job.finish().slice_bytes == 4096


def test_refused_fences_are_tried_less_and_less_often() -> None:
    job, times = Job(), []
    job.open_fence()
    for _ in range(4):
        fence, start = job.last(b"w0", Fence), job.now
        job.send(b"w1", FenceAck(fence.number, False, 0))
        while job.last(b"w0", Fence) == fence and job.now < start + 10:
            job.run(0.5)
        times.append(job.now - start)
    assert times == [0.5, 1.0, 2.0, 4.0]


def test_ranks_wait_briefly_for_one_that_does_not_answer() -> None:
    job = Job()
    fence = job.open_fence()
    job.send(b"w0", AtFence(fence.number, {}))
    job.run(ANSWER_TIMEOUT - 0.5)
    assert not job.got(b"w0", Go)
    job.run(0.5)
    assert job.got(b"w0", Go) == [Go(fence.number, job.first)]


@pytest.mark.parametrize("message", [Joined(5), Leave("shutdown")])
def test_a_rank_that_stops_training_ends_immediate_fences(message: Any) -> None:
    job = Job()
    fence = job.open_fence()
    job.send(b"w0", AtFence(fence.number, {0: 1}))
    job.send(b"w1", message)
    assert job.last(b"w0", Go) == Go(fence.number, job.first)
    job.send(b"operator", Replan(2, 8192, 0))
    job.run(5)
    assert job.fence_steps.count(IMMEDIATE) == 1
    assert not job.got(b"w0", Consume)


def test_a_running_value_ends_the_fence() -> None:
    job = Job()
    fence = job.open_fence()
    job.register(b"w0", 2, spec("count", 1)._replace(policy=Policy(root=0, op="state")))
    job.run(5)
    assert job.got(b"w1", Go) == [Go(fence.number, job.first)]
    assert job.fence_steps == [IMMEDIATE]


def test_a_lost_worker_ends_the_fence() -> None:
    job = Job(min_workers=1)
    fence = job.open_fence()
    job.close(b"w1")
    job.wait(job.config.reconnect + 0.5, beat=(b"w0", *job.server_peers))
    job.acknowledge()
    go = job.last(b"w0", Go)
    assert (go.number, go.plan.fence) == (fence.number, 0)
    assert (go.plan.members, go.plan.slice_bytes) == (job.first.members[:1], job.first.slice_bytes)


def test_a_restarted_coordinator_releases_ranks_until_they_have_heard_it() -> None:
    job = Job()
    fence = job.open_fence()
    job.restart()
    job.back(*job.everybody)
    job.acknowledge()
    assert job.last(b"w0", Go) == Go(fence.number, job.first)
    job.clear()
    job.back(b"w0")
    job.send(
        b"w1",
        Heartbeat(job.tokens[b"w1"], 0, 1, 0, b"", 0.0, {}, MemberReport(paused=fence.number)),
    )
    assert (job.got(b"w0", Go), job.got(b"w1", Go)) == ([], [Go(fence.number, job.first)])


def test_a_restarted_coordinator_keeps_the_plan_of_an_immediate_fence() -> None:
    job = Job()
    job.open_fence()
    plan = job.finish()
    job.restart()
    job.back(*job.everybody)
    job.acknowledge()
    assert job.last(b"w0", Go) == Go(plan.fence, plan)

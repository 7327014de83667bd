"""Jobs that go on without members: forced epochs, fences that they end, who is told what."""

from __future__ import annotations

import pytest

from gradsum.proto.control import (
    Abort,
    Failed,
    Gather,
    Gathered,
    Heartbeat,
    HeartbeatReply,
    JobEnd,
    Leave,
    Left,
    Welcome,
)
from gradsum.proto.plans import (
    AtFence,
    Consume,
    Consumed,
    Fence,
    FenceAck,
    Go,
    PlanAck,
    PlanMessage,
    Replan,
)
from gradsum.scheduler.coordinator.jobs.service_status import summary
from gradsum.scheduler.coordinator.members.events import Received

from .driver import CoreDriver, hello, spec


def started(workers: int = 3, least: int = 1) -> CoreDriver:
    driver = CoreDriver(workers=workers, servers=2, min_workers=least)
    driver.start()
    return driver


def members(plan: PlanMessage) -> list[int]:
    return [rank for rank, _ in plan.members]


def test_everybody_is_told_at_hello_that_the_job_may_shrink() -> None:
    driver = CoreDriver(workers=2, servers=1, min_workers=2)
    driver.gather_members()
    assert driver.last(b"w0", Welcome).least == 2


def test_e2_a_killed_worker_is_out_within_a_second_and_servers_hear_first() -> None:
    driver = started()
    driver.close(b"w1")
    driver.wait(1.0, beat=(b"w0", b"w2", b"s0", b"s1"))
    for peer in driver.server_peers:
        assert members(driver.last(peer, PlanMessage)) == [0, 2]
    assert not driver.got(b"w0", Go)
    driver.acknowledge()
    for peer in (b"w0", b"w2"):
        plan = driver.last(peer, Go).plan
        assert (plan.epoch, plan.fence, members(plan)) == (2, 0, [0, 2])
        assert not driver.got(peer, Failed)
        assert not driver.got(peer, Left)
    assert driver.over() == []
    assert any("continues without worker 1, with 2" in line for line in driver.logs())


def test_falling_below_min_workers_ends_the_job_by_name() -> None:
    driver = started(workers=3, least=2)
    driver.send(b"w1", Abort("ValueError: no"))
    driver.acknowledge()
    driver.clear()
    driver.send(b"w2", Abort("MemoryError"))
    failed = driver.last(b"w0", Failed)
    assert (failed.req, failed.kind, failed.peer) == (0, "PeerLost", "worker 2")
    assert "MemoryError; workers left: 1, needed: 2" in failed.message
    assert "a lower --min-workers" in failed.hint


def test_a_job_that_begins_again_since_all_were_lost_says_so() -> None:
    driver = CoreDriver(workers=2, servers=1, min_workers=1)
    driver.start(launcher="A")
    for peer in driver.worker_peers:
        driver.send(peer, Abort("boom"))
        driver.close(peer)
    assert driver.over() == [True]
    driver.clear()
    for rank in (1, 0):
        driver.send(b"new%d" % rank, hello("worker", rank, pid=990 + rank, restart=1, launcher="A"))
    (line,) = [line for line in driver.logs("warning") if "restarts from" in line]
    assert line.startswith("job 'job' restarts from the beginning of its script")


def test_e6_a_worker_that_leaves_is_not_missed() -> None:
    driver = started()
    driver.send(b"w2", Leave("asked to"))
    assert driver.last(b"w2", Left) == Left(2)
    driver.acknowledge()
    assert members(driver.last(b"w0", Go).plan) == [0, 1]
    driver.beat(b"w0", epoch=2)
    assert driver.last(b"w0", HeartbeatReply).left == ()


@pytest.mark.parametrize("finishes", [True, False])
def test_a_joiner_learns_whether_the_job_has_finished_without_it(finishes) -> None:
    driver = started(workers=2)
    driver.send(b"w1", Leave("asked to"))
    driver.acknowledge()
    driver.send(b"new", hello("worker", 1, pid=990))
    driver.send(b"w0", Leave("shutdown")) if finishes else driver.close(b"w0")
    driver.wait(60.0, beat=(b"new", b"s0", b"s1"))
    assert driver.got(b"new", Left) and bool(driver.got(b"new", Failed)) != finishes


def test_two_losses_in_a_row_make_one_plan_that_all_take() -> None:
    driver = started(workers=4)
    driver.send(b"w1", Abort("one"))
    first = driver.last(b"s0", PlanMessage)
    driver.send(b"w3", Abort("two"))
    second = driver.last(b"s0", PlanMessage)
    assert (members(first), members(second)) == ([0, 2, 3], [0, 2])
    driver.send(b"s0", PlanAck(first.epoch))
    driver.send(b"s1", PlanAck(first.epoch))
    assert not driver.got(b"w0", Go), "nobody works by a plan that names a rank that is gone"
    driver.acknowledge()
    assert members(driver.last(b"w0", Go).plan) == [0, 2]


def open_fence(driver: CoreDriver) -> Fence:
    driver.register(b"w0", 1, spec("a", 4))
    driver.send(b"operator", Replan(1, 4096, 0))
    return driver.last(b"w0", Fence)


def test_e2_a_fence_that_is_not_committed_is_given_up_and_its_ranks_go_on() -> None:
    driver = started()
    fence = open_fence(driver)
    driver.send(b"w0", FenceAck(fence.number, True, fence.step), AtFence(fence.number, {0: 1}))
    before = driver.last(b"s0", PlanMessage) if driver.got(b"s0", PlanMessage) else None
    assert before is None
    driver.send(b"w1", Abort("gone"))
    driver.acknowledge()
    go = driver.last(b"w0", Go)
    assert (go.number, go.plan.fence, members(go.plan)) == (fence.number, 0, [0, 2])
    assert go.plan.slice_bytes != 4096


def test_e2_a_plan_that_is_committed_goes_out_without_the_rank() -> None:
    driver = started()
    fence = open_fence(driver)
    for peer in driver.worker_peers:
        driver.send(peer, FenceAck(fence.number, True, fence.step), AtFence(fence.number, {0: 1}))
    assert driver.got(b"w0", Consume)
    for peer in driver.worker_peers:
        driver.send(peer, Consumed(fence.number))
    committed = driver.last(b"s0", PlanMessage)
    assert (committed.slice_bytes, committed.fence) == (4096, fence.number)
    driver.send(b"w1", Abort("gone"))
    driver.send(b"s0", PlanAck(committed.epoch))
    driver.acknowledge()
    go = driver.last(b"w2", Go)
    assert (go.number, go.plan.fence, go.plan.slice_bytes) == (fence.number, fence.number, 4096)
    assert members(go.plan) == [0, 2]
    assert go.plan.versions == committed.versions


def test_a_gather_goes_on_without_the_rank() -> None:
    driver = started()
    for peer in (b"w0", b"w2"):
        driver.send(peer, Gather(7, "barrier", 1, peer))
    driver.send(b"w1", Abort("gone"))
    assert driver.last(b"w0", Gathered).values == {0: b"w0", 2: b"w2"}


def test_an_evicted_process_is_notified() -> None:
    driver = started()
    token = driver.tokens[b"w1"]
    driver.wait(12.0, beat=(b"w0", b"w2", b"s0", b"s1"))
    driver.acknowledge()
    driver.send(b"w1", Heartbeat(token, 3, 1, 0, b"", 0.0, {}))
    failed = driver.last(b"w1", Failed)
    assert (failed.req, failed.kind) == (0, "Evicted")
    assert "worker 1" in failed.message


@pytest.mark.parametrize("last", [Leave("done"), Abort("boom")])
def test_a_job_that_shrank_ends_with_its_last_workers(last: Leave | Abort) -> None:
    driver = started(workers=2)
    driver.send(b"w1", Abort("gone"))
    driver.acknowledge()
    driver.send(b"w0", last)
    if isinstance(last, Abort):
        driver.close(b"w0")
    assert driver.over() == [isinstance(last, Abort)]
    assert driver.last(b"s0", JobEnd).failed is isinstance(last, Abort)


@pytest.mark.parametrize(("least", "failed"), [(1, False), (0, True)])
def test_a_death_noticed_after_the_last_leave_does_not_fail_the_job(
    least: int, failed: bool
) -> None:
    driver = started(workers=2, least=least)
    driver.close(b"w1")
    driver.wait(0.1)
    driver.send(b"w0", Leave("done"))
    assert driver.over() == [], "it may come back"
    driver.wait(1.0, beat=(b"s0", b"s1"))
    assert driver.over() == [failed]


def test_a_worker_that_dies_after_the_others_have_left_fails_the_job() -> None:
    driver = started(workers=2)
    driver.send(b"w0", Leave("done"))
    driver.acknowledge()
    driver.wait(0.1)
    driver.close(b"w1")
    driver.wait(1.0, beat=(b"s0", b"s1"))
    assert driver.over() == [True]


def test_a_fence_ack_that_the_end_of_its_connection_has_overtaken_is_no_error() -> None:
    driver = started()
    driver.send(b"w2", Leave("shutdown"))
    driver.close(b"w2")
    assert not driver.step(Received(b"w2", FenceAck(1, False, 0)))
    assert not driver.step(Received(b"w2", Leave("shutdown")))


def test_the_list_of_jobs_counts_the_workers_that_are_there() -> None:
    driver = started()
    driver.send(b"w2", Abort("boom"))
    row = summary(driver.core.status())
    assert (row["workers"], row["workers_present"]) == (3, 2)

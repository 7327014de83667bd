"""Who comes to a running job, server or worker, takes part from the next fence on."""

from __future__ import annotations

import pytest

from gradsum.proto.control import (
    Abort,
    Enter,
    Failed,
    Firings,
    Heartbeat,
    HeartbeatReply,
    Leave,
    Left,
    MemberReport,
    Refusal,
    Waiting,
    Welcome,
    WindowReport,
)
from gradsum.proto.plans import AtFence, Fence, FenceAck, Go, PlanAck, PlanMessage
from gradsum.scheduler.coordinator.job_phases import JobPhase

from .driver import CoreDriver, hello, spec


def beat(driver: CoreDriver, *peers: bytes, **fields: object) -> None:
    """Heartbeats of workers whose loops can hand over their state."""
    for peer in peers:
        told = MemberReport(loops=True, **fields)
        driver.send(peer, Heartbeat(driver.tokens[peer], 3, 1, 0, b"", 0.0, {}, told))


def started(workers: int = 2, servers: int = 2, **config: int) -> CoreDriver:
    driver = CoreDriver(workers=workers, servers=servers, **{"min_workers": 1, **config})
    driver.start(launcher="A")
    driver.register(b"w0", 1, spec("a", 4))
    return driver


def acknowledge(driver: CoreDriver, *servers: bytes) -> PlanMessage:
    plan = driver.last(servers[0], PlanMessage)
    for peer in servers:
        driver.send(peer, PlanAck(plan.epoch))
    return plan


def without_rank_one(driver: CoreDriver) -> None:
    """Rank 1 dies, and the fence that follows a loss is over."""
    driver.close(b"w1")
    driver.wait(1.0, beat=(b"w0", b"s0", b"s1"))
    acknowledge(driver, b"s0", b"s1")
    driver.come_to_fence(b"w0")
    acknowledge(driver, b"s0", b"s1")
    driver.clear()


def test_e1_a_worker_rejoins_at_a_fence_with_the_job_state() -> None:
    driver = started()
    for peer in driver.worker_peers:
        driver.send(peer, WindowReport("opt0", {0: 1}, (0,)))
    without_rank_one(driver)
    driver.send(b"new", hello("worker", 1, pid=999))
    welcome = driver.last(b"new", Welcome)
    assert (welcome.rank, welcome.world, welcome.late) == (1, 2, True)
    assert not driver.got(b"new", PlanMessage)
    driver.beat(b"new")
    assert driver.last(b"new", HeartbeatReply) == HeartbeatReply(0, 0, 0, ())
    assert not driver.got(b"w0", Fence), "it prepares itself, nobody waits for it"
    beat(driver, b"w0")
    driver.send(b"new", Enter(1))
    driver.come_to_fence(b"w0")
    plan = acknowledge(driver, b"s0", b"s1")
    assert plan.members == ((0, plan.members[0][1]), (1, welcome.incarnation))
    assert (plan.joined, plan.versions) == ((1,), ((0, 5),))
    assert dict(plan.tokens)[1] == welcome.token
    assert driver.last(b"w0", Go).plan.joined == driver.last(b"new", Go).plan.joined == (1,)
    assert driver.last(b"new", Firings) == Firings("opt0", {0: 1})
    driver.close(b"new")
    driver.wait(1.0, beat=(b"w0", b"s0", b"s1"))
    assert [rank for rank, _ in driver.last(b"s0", PlanMessage).members] == [0]


def test_a_loop_without_state_transfer_admits_no_worker() -> None:
    driver = started()
    without_rank_one(driver)
    driver.send(b"new", hello("worker", 1, pid=999))
    driver.send(b"w0", Heartbeat(driver.tokens[b"w0"], 3, 1, 0, b"", 0.0, {}))
    driver.send(b"new", Enter(1))
    failed = driver.last(b"new", Failed)
    assert "the training loop of rank 0 cannot admit new workers" in failed.message
    assert "gradsum.State" in failed.hint
    assert not driver.got(b"w0", Fence)


def test_taken_and_surplus_ranks_are_refused_and_others_admitted_up_to_the_maximum() -> None:
    driver = started(max_workers=3)
    driver.send(b"x", hello("worker", 1, pid=7))
    driver.send(b"y", hello("worker", 3, pid=8))
    driver.send(b"z", hello("worker", None, pid=9))
    driver.wait(1.0, beat=(b"w0", b"w1", b"s0", b"s1", b"z"))
    assert "rank 1 is taken" in driver.last(b"x", Refusal).message
    assert "at most 3 workers" in driver.last(b"y", Refusal).message
    assert driver.last(b"z", Welcome).rank == 2


def test_a_worker_that_arrives_too_late_exits_cleanly() -> None:
    driver = started()
    without_rank_one(driver)
    driver.send(b"new", hello("worker", 1, pid=999))
    driver.send(b"w0", Leave("done"))
    assert driver.last(b"new", Left) == Left(1)
    assert driver.over() == [False]
    driver.clear()
    driver.beat(b"new")
    assert driver.inbox[b"new"] == [Left(1)], "the first word of it was lost"


def ended(last: Leave | Abort) -> CoreDriver:
    """A job of two launchers' workers is over."""
    driver = CoreDriver(workers=2, servers=1, min_workers=1)
    driver.send(b"s0", hello("server", 0))
    for rank, launcher in enumerate("AB"):
        driver.send(b"w%d" % rank, hello("worker", rank, launcher=launcher))
    driver.acknowledge()
    driver.send(b"w1", Abort("MemoryError"))
    driver.acknowledge()
    driver.send(b"w0", last)
    driver.close(b"w0")
    assert driver.over() == [isinstance(last, Abort)]
    driver.clear()
    return driver


def test_a_worker_restarted_after_its_job_exits_and_starts_no_new_job() -> None:
    driver = ended(Leave("done"))
    driver.send(b"new", hello("worker", 1, pid=999, restart=1, launcher="B"))
    assert driver.core.phase is JobPhase.IDLE
    assert driver.last(b"new", Welcome).late, "it hears what it would have heard in time"
    assert driver.last(b"new", Left) == Left(1)
    driver.clear()
    driver.beat(b"new")
    assert driver.inbox[b"new"] == [Left(1)]
    driver.send(b"back", hello("worker", None, pid=998, launcher="A"))
    assert driver.got(b"back", Left), "given up, and back in any place"


def test_restarted_workers_of_another_launcher_start_the_next_job() -> None:
    driver = ended(Leave("done"))
    driver.send(b"w0", hello("worker", 0, pid=997, restart=1, launcher="C"))
    assert driver.core.phase is JobPhase.WAITING, "of a launcher that was not there"
    driver.send(b"late", hello("worker", 1, pid=998, restart=1, launcher="A"))
    assert driver.got(b"late", Left), "and takes no place in a job that is not its own"
    driver.send(b"w1", hello("worker", 1, pid=999, launcher="B"))
    assert not driver.last(b"w1", Welcome).late
    driver.close(b"w1")
    driver.wait(2.0, beat=(b"w0",))
    driver.send(b"w1", hello("worker", 1, pid=996, restart=2, launcher="C"))
    assert not driver.got(b"w1", Left)


def test_a_failed_job_may_restart_unless_a_worker_had_left_it() -> None:
    driver = ended(Abort("MemoryError"))
    driver.send(b"w0", hello("worker", 0, pid=997, restart=1, launcher="A"))
    assert driver.core.phase is JobPhase.WAITING
    driver = started()
    driver.send(b"w0", Leave("done"))
    acknowledge(driver, b"s0", b"s1")
    driver.send(b"w1", Abort("MemoryError"))
    driver.close(b"w1")
    assert driver.over() == [True]
    driver.send(b"new", hello("worker", 1, pid=999, restart=1, launcher="A"))
    text = driver.last(b"new", Refusal).message
    assert text == "job 'job' has failed, and some of its workers have ended"


def test_a_server_that_comes_has_its_share_from_the_next_fence_on() -> None:
    driver = started(servers=1)
    driver.send(b"s1", hello("server", 7))
    assert driver.last(b"s1", Welcome).rank == 1
    driver.come_to_fence(b"w0", b"w1")
    plan = acknowledge(driver, b"s0", b"s1")
    assert [(s.number, s.weight) for s in plan.servers] == [(0, 0.5), (1, 0.5)]
    assert driver.last(b"w0", Go).plan.servers == plan.servers


def test_e4_the_last_server_is_replaced_by_the_next_that_comes() -> None:
    driver = started(servers=1)
    driver.close(b"s0")
    driver.wait(5.0, beat=(b"w0", b"w1"))
    assert "no server is left" in driver.last(b"w0", Waiting).text
    driver.send(b"new", hello("server", 7))
    plan = acknowledge(driver, b"new")
    assert plan.lost == ((0, 1, 2),)
    assert [s.number for s in plan.servers] == [0, 1]
    assert driver.last(b"w0", Go).plan == plan._replace(tokens=())
    driver.come_to_fence(b"w0", b"w1")
    plan = acknowledge(driver, b"new")
    assert [(s.number, s.incarnation > 0, s.weight) for s in plan.servers] == [
        (0, False, 0.0),
        (1, True, 1.0),
    ]
    assert plan.lost == ()


def test_e9_a_server_that_most_cannot_reach_is_evicted_otherwise_those_workers() -> None:
    driver = started(workers=3)
    beat(driver, b"w0", b"w2")
    beat(driver, b"w1", silent={1: 11.0})
    driver.wait(0.3, beat=(b"s0", b"s1"))
    assert any(
        "server 1 at tcp://127.0.0.1:5201 cannot be reached from worker 1" in text
        for text in driver.logs("warning")
    )
    assert [rank for rank, _ in acknowledge(driver, b"s0", b"s1").members] == [0, 2]
    beat(driver, b"w0", b"w2", silent={0: 10.5})
    driver.wait(0.3, beat=(b"s0", b"s1"))
    plan = acknowledge(driver, b"s1")
    assert [place for place, *_ in plan.lost] == [0]
    beat(driver, b"w0", b"w2", silent={1: 10.5})
    driver.wait(0.3, beat=(b"s1",))
    assert driver.core.phase is not JobPhase.RUNNING or not driver.got(b"s1", Refusal)


def test_e9_a_partition_ends_a_fixed_job_by_name() -> None:
    driver = started(min_workers=0)
    beat(driver, b"w0", silent={1: 11.0})
    driver.wait(0.3, beat=(b"s0", b"s1"))
    failed = driver.last(b"w1", Failed)
    assert (failed.kind, failed.peer) == ("Unreachable", "server 1")
    assert "cannot be reached from worker 0" in failed.message


def test_e6_a_worker_that_was_asked_to_leave_is_out_at_the_next_fence() -> None:
    driver = started(workers=3)
    beat(driver, b"w0", b"w1")
    beat(driver, b"w2", leaves=True)
    driver.wait(0.3)
    driver.come_to_fence(b"w0", b"w1", b"w2")
    assert driver.last(b"w2", Left) == Left(2)
    plan = acknowledge(driver, b"s0", b"s1")
    assert [rank for rank, _ in plan.members] == [0, 1]
    assert plan.versions == ((0, 5),), "nothing is open that would lack it"
    assert driver.last(b"w0", Go).plan.epoch == plan.epoch
    assert not driver.got(b"w2", Go)


def test_e6_a_worker_that_the_job_needs_may_not_leave() -> None:
    driver = started(workers=2, min_workers=2)
    beat(driver, b"w0")
    beat(driver, b"w1", leaves=True)
    driver.wait(0.3)
    driver.come_to_fence(b"w0", b"w1")
    assert [rank for rank, _ in acknowledge(driver, b"s0", b"s1").members] == [0, 1]
    assert driver.got(b"w1", Go)
    assert not driver.got(b"w1", Left)


def test_a_worker_without_a_rank_takes_nobodys_place_and_comes_once_the_job_runs() -> None:
    driver = CoreDriver(workers=2, servers=1, min_workers=1, max_workers=3)
    driver.send(b"new", hello("worker", None, pid=999, restart=2))
    driver.wait(5.0)
    assert len(driver.got(b"new", Waiting)) == 3, "or it would think that nobody is there"
    assert "no job is running yet" in driver.last(b"new", Waiting).text
    driver.start()
    driver.wait(0.5)
    welcome = driver.last(b"new", Welcome)
    assert (welcome.rank, welcome.world, welcome.late) == (2, 3, True)
    assert any(line.endswith("restart 2") for line in driver.logs())


def test_a_worker_refused_by_a_full_job_is_told_which_option_to_set() -> None:
    driver = started(workers=2)
    driver.send(b"new", hello("worker", None, pid=999))
    driver.wait(1.0, beat=(b"w0", b"w1", b"s0", b"s1"))
    refusal = driver.last(b"new", Refusal)
    assert refusal.message == "job 'job' already has 2 workers"
    assert "--max-workers" in refusal.hint


@pytest.mark.parametrize("rank", [None, 1])
@pytest.mark.parametrize("is_lost", [True, False])
def test_a_replacement_waits_for_the_lease_of_a_silent_worker(rank, is_lost) -> None:
    driver, others = started(workers=2), (b"w0", b"s0", b"s1")
    driver.send(b"new", hello("worker", rank, pid=999))
    driver.wait(driver.config.lease - 1, beat=others)
    assert not driver.got(b"new", Refusal) and not driver.got(b"new", Welcome)
    driver.wait(2.0, beat=others if is_lost else (*others, b"w1"))
    assert bool(driver.got(b"new", Refusal)) != is_lost
    assert [welcome.rank for welcome in driver.got(b"new", Welcome)] == [1] * is_lost


@pytest.mark.parametrize("changes", [{"rank": 0}, {"rank": 1, "job": "other"}])
def test_a_silent_worker_delays_no_refusal_that_its_loss_would_not_change(changes) -> None:
    driver = started(workers=2)
    driver.send(b"new", hello("worker", pid=999, **changes))
    driver.wait(1.0, beat=(b"w0", b"s0", b"s1"))
    assert driver.got(b"new", Refusal)


def test_the_fence_after_a_loss_is_asked_for_until_all_have_passed_it() -> None:
    """Samples are dealt anew there; a rank that saves a checkpoint may not come to the first."""
    driver = started(workers=3)
    driver.close(b"w2")
    driver.wait(1.0, beat=(b"s0", b"s1"))
    beat(driver, b"w0", b"w1")
    acknowledge(driver, b"s0", b"s1")
    first = driver.last(b"w0", Fence)
    driver.send(b"w0", FenceAck(first.number, True, first.step), AtFence(first.number, {0: 1}))
    for _ in range(31):
        driver.wait(1.0, beat=(b"s0", b"s1"))
        beat(driver, b"w0", b"w1")
    assert driver.last(b"w0", Go).number == first.number
    assert driver.last(b"w0", Fence) == first, "not at once: this rank would stand there for ever"
    for _ in range(31):
        driver.wait(1.0, beat=(b"s0", b"s1"))
        beat(driver, b"w0", b"w1")
    assert driver.last(b"w0", Fence).number > first.number
    driver.come_to_fence(b"w0", b"w1")
    assert acknowledge(driver, b"s0", b"s1").fence > 0
    driver.clear()
    for _ in range(70):
        driver.wait(1.0, beat=(b"s0", b"s1"))
        beat(driver, b"w0", b"w1")
    assert not driver.got(b"w0", Fence), "all is dealt"


def test_a_live_server_that_acknowledges_no_plan_does_not_block_the_job() -> None:
    driver = started()
    driver.send(b"odd", hello("server", 9))
    driver.come_to_fence(b"w0", b"w1")
    plan = driver.last(b"s0", PlanMessage)
    assert len(plan.servers) == 3
    for peer in (b"s0", b"s1"):
        driver.send(peer, PlanAck(plan.epoch))
    driver.wait(19.0, beat=(b"w0", b"w1", b"s0", b"s1", b"odd"))
    assert not driver.got(b"w0", Go)
    driver.wait(3.0, beat=(b"w0", b"w1", b"s0", b"s1", b"odd"))
    assert any("did not acknowledge the plan" in text for text in driver.logs("warning"))
    assert driver.got(b"odd", Refusal), "it may say hello again"
    plan = acknowledge(driver, b"s0", b"s1")
    assert driver.last(b"w0", Go).plan.epoch == plan.epoch

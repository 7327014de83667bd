"""A coordinator that is killed and started again: who is here, what is known, what goes on."""

from __future__ import annotations

import pytest

from gradsum.proto.control import (
    Enter,
    Failed,
    Firings,
    Gather,
    Gathered,
    Heartbeat,
    HeartbeatReply,
    Hello,
    JobEnd,
    Joined,
    Leave,
    MemberReport,
    Refusal,
    Register,
    Registered,
    StatusQuery,
    StatusReply,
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
    Go,
    PlanAck,
    PlanMessage,
    Replan,
)
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.members.events import JournalStatus
from gradsum.scheduler.tuning.slice_size import START
from tests.scheduler.journal_driver import running

from .driver import digest, hello, spec
from .journal_driver import JournalDriver


def test_a_restarted_coordinator_goes_on_with_the_same_plan_and_everybody_stays() -> None:
    driver = running(workers=3, servers=2)
    plan = driver.durable.plan
    driver.restart()
    assert driver.core.phase is JobPhase.RUNNING
    driver.back(*driver.everybody)
    for peer in driver.server_peers:
        told = driver.last(peer, PlanMessage)
        assert told._replace(tokens=()) == plan
        assert dict(told.tokens) == {r: driver.tokens[b"w%d" % r] for r in range(3)}
    assert not driver.got(b"w0", PlanMessage), "servers first: one of them may not have it"
    driver.acknowledge()
    assert driver.last(b"w0", Go).plan == plan
    driver.wait(20.0, beat=driver.everybody)
    assert driver.core.phase is JobPhase.RUNNING
    assert not any(
        driver.got(peer, Failed) or driver.got(peer, Refusal) for peer in driver.everybody
    )


def test_i1_names_keep_their_keys_and_new_ones_follow() -> None:
    driver = running()
    assert driver.register(b"w0", 1, spec("a", 2), spec("b", 3), group="opt0") == (0, 1)
    driver.restart()
    driver.back(*driver.everybody)
    driver.send(b"w0", Register(1, "opt0", (spec("a", 2), spec("b", 3))))  # its answer was lost
    assert driver.last(b"w0", Registered) == Registered(1, (0, 1))
    assert driver.register(b"w1", 1, spec("a", 2), spec("b", 3), group="opt0") == (0, 1)
    assert driver.register(b"w1", 2, spec("c", 4), group="opt1") == (2,)
    assert driver.register(b"w0", 2, spec("c", 4), group="opt1") == (2,)
    assert not driver.got(b"w0", Failed), "a turn was counted twice"
    table = [item for page in driver.got(b"s0", TableMessage) for item in page.specs]
    assert digest(*dict.fromkeys(table)) == digest(spec("a", 2), spec("b", 3), spec("c", 4))


def test_i1_a_mismatch_with_a_rank_of_before_names_both_sides() -> None:
    driver = running()
    driver.register(b"w0", 1, spec("a", 2))
    driver.restart()
    driver.back(*driver.everybody)
    driver.send(b"w1", Register(1, "", (spec("a", 3),)))
    failed = driver.last(b"w1", Failed)
    assert failed.kind == "MismatchError"
    assert "rank 0: float32[2]; rank 1: float32[3]" in failed.message
    assert driver.last(b"w0", Failed).tensor == "a"


def test_i2_e1_numbers_are_never_used_again() -> None:
    driver = running(workers=2, servers=1)
    used = [seat.incarnation for seat in driver.durable.seats.values()]
    for peer in driver.worker_peers:
        driver.send(peer, Leave("done"))
    driver.restart()
    assert driver.core.phase is JobPhase.IDLE
    driver.back(b"s0")
    for rank, peer in enumerate((b"x0", b"x1")):
        driver.send(peer, hello("worker", rank, pid=900 + rank))
    assert min(driver.last(peer, Welcome).incarnation for peer in (b"x0", b"x1")) > max(used)
    assert driver.last(b"s0", PlanMessage).epoch == 2


@pytest.mark.parametrize("gone", [b"w1", b"s0"])
def test_a_member_that_does_not_reconnect_within_the_lease_is_lost_by_name(gone: bytes) -> None:
    driver = running()
    driver.restart()
    others = tuple(peer for peer in driver.everybody if peer != gone)
    driver.back(*others)
    driver.wait(driver.config.lease - 0.5, beat=others)
    assert driver.core.phase is JobPhase.RUNNING
    driver.wait(1.0 + (gone == b"s0") * driver.config.replacement, beat=others)
    failed = driver.last(b"w0", Failed)
    assert failed.peer == {b"w1": "worker 1", b"s0": "server 0"}[gone]
    assert "it has not reconnected since the coordinator was restarted" in failed.message


def test_e2_a_job_that_may_shrink_goes_on_without_those_who_died_meanwhile() -> None:
    driver = running(workers=3, min_workers=1)
    driver.restart()
    others = (b"s0", b"w0", b"w2")
    driver.back(*others)
    driver.acknowledge()
    driver.wait(driver.config.lease + 0.5, beat=others)
    driver.acknowledge()
    plan = driver.last(b"w0", Go).plan
    assert ([rank for rank, _ in plan.members], plan.epoch) == ([0, 2], 2)


def test_waiting_members_keep_waiting_after_a_restart() -> None:
    driver = JournalDriver(workers=2)
    driver.send(b"s0", hello("server", 0))
    driver.send(b"w0", hello("worker", 0))
    driver.restart()
    assert driver.core.phase is JobPhase.WAITING
    driver.send(b"w1", hello("worker", 1))
    assert not driver.got(b"s0", PlanMessage), "nobody knows yet whether it lives"
    driver.back(b"s0", b"w0")
    driver.acknowledge()
    assert [rank for rank, _ in driver.last(b"w0", PlanMessage).members] == [0, 1]
    assert driver.last(b"w1", Welcome).rank == 1


def test_a_plan_that_some_servers_have_goes_to_the_others() -> None:
    driver = JournalDriver(workers=1, servers=2)
    driver.gather_members()
    plan = driver.last(b"s0", PlanMessage)
    driver.send(b"s0", PlanAck(plan.epoch))
    driver.restart(0.1)
    driver.back(b"s1", b"w0", epoch=0)
    assert driver.last(b"s1", PlanMessage) == plan
    driver.send(b"s1", PlanAck(plan.epoch))
    assert not driver.got(b"w0", Go)
    driver.back(b"s0")
    driver.acknowledge()
    assert driver.last(b"w0", Go).plan.epoch == plan.epoch


def at_fence(driver: JournalDriver) -> Fence:
    """All have come to an open fence."""
    driver.register(b"w0", 1, spec("a", 4))
    driver.send(b"operator", Replan(1, 4096, 0))
    fence = driver.last(b"w0", Fence)
    for peer in driver.worker_peers:
        driver.send(peer, FenceAck(fence.number, True, fence.step - 1))
        driver.send(peer, AtFence(fence.number, {0: 1}))
        driver.back(peer, step=fence.step)
    assert driver.got(b"w0", Consume)
    return fence


def test_e1_a_fence_that_was_open_is_given_up_and_releases_its_ranks() -> None:
    driver = running()
    fence = at_fence(driver)
    driver.restart()
    driver.back(b"s0", b"w0", step=fence.step)
    assert not driver.got(b"w0", Go)
    driver.acknowledge()
    go = driver.last(b"w0", Go)
    assert (go.number, go.plan.epoch, go.plan.slice_bytes) == (fence.number, 1, START)
    driver.back(b"w1", step=fence.step)  # it missed that
    assert driver.last(b"w1", Go) == go
    driver.send(b"operator", Replan(2, 8192, 0))
    assert driver.last(b"w0", Fence).number > fence.number


def test_e1_a_fence_that_was_committed_brings_its_plan() -> None:
    driver = running()
    fence = at_fence(driver)
    for peer in driver.worker_peers:
        driver.send(peer, Consumed(fence.number))
    plan = driver.last(b"s0", PlanMessage)
    assert plan.slice_bytes == 4096
    driver.restart()
    driver.back(*driver.everybody, step=fence.step)
    assert driver.last(b"s0", PlanMessage) == plan
    assert not driver.got(b"w0", Go)
    driver.acknowledge()
    for peer in driver.worker_peers:
        go = driver.last(peer, Go)
        assert (go.number, go.plan.epoch, go.plan.slice_bytes) == (fence.number, 2, 4096)


def test_a_rank_that_missed_the_answer_of_a_gather_gets_it_from_the_next_coordinator() -> None:
    driver = running()
    for peer in driver.worker_peers:
        driver.send(peer, Gather(7, "barrier", 1, peer))
    driver.restart()
    driver.back(*driver.everybody)
    driver.send(b"w1", Gather(7, "barrier", 1, b"w1"))
    assert driver.last(b"w1", Gathered) == Gathered(7, {0: b"w0", 1: b"w1"})


def test_a_gather_under_way_completes_when_all_have_said_it_again() -> None:
    driver = running()
    driver.send(b"w0", Gather(7, "barrier", 1, b"0"))
    driver.restart()
    driver.back(*driver.everybody)
    driver.send(b"w1", Gather(3, "barrier", 1, b"1"))
    assert not driver.got(b"w1", Gathered)
    driver.send(b"w0", Gather(7, "barrier", 1, b"0"))
    assert driver.last(b"w1", Gathered).values == {0: b"0", 1: b"1"}


def test_e8_hook_reports_and_packing_survive_a_restart() -> None:
    driver = running()
    for peer in driver.worker_peers:
        driver.register(peer, 1, spec("a", 2, pack="g"), spec("b", 2, pack="g"), group="g")
        driver.send(peer, WindowReport("g", {0: 1, 1: 1}, (1, 0)))
    assert driver.got(b"w0", Fence)
    driver.restart()
    driver.back(*driver.everybody, step=2)
    driver.acknowledge()
    driver.send(b"w1", WindowReport("g", {0: 1, 1: 1}, (1, 0)))
    assert driver.last(b"w1", Firings).counts == {0: 1, 1: 1}
    driver.wait(1.0, beat=driver.everybody)
    assert driver.pass_fence(driver.last(b"w0", Fence).step - 1).packing == (1, 0)


def test_e7_the_last_to_join_is_known_in_the_order_of_before() -> None:
    driver = running(workers=3)
    for peer in (b"w2", b"w0"):
        driver.send(peer, Joined(5))
    driver.restart()
    driver.back(*driver.everybody)
    driver.send(b"w1", Joined(5))
    driver.send(b"w2", Joined(5))  # said again, and no later than before
    assert driver.last(b"w2", Gathered) == Gathered(5, {1: b"last"})


def test_a_rank_that_had_left_is_missed_as_before() -> None:
    driver = running()
    driver.send(b"w1", Leave("done"))
    driver.restart()
    driver.back(b"s0", b"w0")
    assert driver.last(b"w0", HeartbeatReply).left == (1,)
    driver.send(b"w0", Leave("done"))
    assert driver.over() == [False]
    assert driver.last(b"s0", JobEnd) == JobEnd("job", False)


def test_a_failed_job_does_not_come_back() -> None:
    driver = running()
    driver.close(b"w1")
    driver.wait(1.0, beat=(b"s0", b"w0"))
    assert driver.core.phase is JobPhase.FAILED
    driver.restart()
    assert driver.core.phase is JobPhase.IDLE
    driver.back(b"s0", b"w0")
    assert "does not know this process" in driver.last(b"w0", Refusal).message


def test_i1_new_names_are_refused_while_the_journal_fails_and_old_ones_are_not() -> None:
    driver = running()
    driver.register(b"w0", 1, spec("a", 2))
    driver.step(JournalStatus("No space left on device"))
    assert driver.register(b"w1", 1, spec("a", 2)) == (0,)
    driver.send(b"w0", Register(2, "", (spec("a", 2), spec("b", 2), spec("c", 2))))
    failed = driver.last(b"w0", Failed)
    assert (failed.req, failed.tensor) == (2, "b")
    assert "'b' and 1 more cannot be registered" in failed.message
    assert "No space left on device" in failed.message
    driver.send(b"operator", StatusQuery(1))
    assert driver.last(b"operator", StatusReply).status["unkept"] == "No space left on device"
    driver.step(JournalStatus(""))
    assert driver.register(b"w0", 3, spec("b", 2)) == (1,)


def test_members_beyond_the_end_of_the_journal_are_an_error_that_says_so() -> None:
    driver = running()
    driver.restart()
    driver.back(b"s0", b"w0")
    driver.back(b"w1", epoch=3)
    failed = driver.last(b"w0", Failed)
    assert "worker 1 is at plan version 3, but this coordinator's journal" in failed.message


def test_a_process_of_the_next_job_waits_until_the_last_one_is_known_to_be_over() -> None:
    driver = running(workers=1)
    driver.restart()
    driver.back(b"s0")
    driver.send(b"x0", hello("worker", 0, pid=900))
    assert not driver.got(b"x0", Refusal)
    for _ in range(int(driver.config.lease) + 1):  # a worker repeats its Hello every second
        assert not driver.over()
        driver.wait(1.0, beat=(b"s0",))
        driver.send(b"x0", hello("worker", 0, pid=900))
        if driver.got(b"x0", Welcome):
            break
    assert driver.over() == [True]
    assert driver.last(b"x0", Welcome).rank == 0
    assert isinstance(hello(), Hello)


def test_a_server_that_missed_the_end_of_a_job_hears_of_it_again() -> None:
    driver = running(workers=1)
    driver.send(b"w0", Leave("done"))
    driver.restart()  # before anything was sent
    driver.back(b"s0")
    assert driver.last(b"s0", JobEnd) == JobEnd("job", False)
    driver.clear()
    driver.back(b"s0", epoch=0)
    assert not driver.got(b"s0", JobEnd)


def test_e4_a_server_that_died_meanwhile_hands_its_slices_to_the_others() -> None:
    driver = running(servers=2)
    driver.restart()
    others = (b"s0", b"w0", b"w1")
    driver.back(*others)
    driver.wait(driver.config.lease + 0.5, beat=others)
    driver.send(b"s0", PlanAck(driver.last(b"s0", PlanMessage).epoch))
    assert driver.last(b"w0", Go).plan.lost == ((1, 0, 2),)


def test_a_job_without_any_server_waits_for_the_next_one_as_before() -> None:
    driver = running(servers=1)
    driver.close(b"s0")
    driver.wait(1.0, beat=(b"w0", b"w1"))
    driver.restart()
    driver.back(b"w0", b"w1")
    assert not driver.got(b"w0", Failed)
    driver.send(b"new", hello("server", 1))
    plan = driver.last(b"new", PlanMessage)
    assert [server.number for server in plan.servers if server.incarnation] == [0, 1]
    assert plan.lost == ((0, 0, 2),)
    driver.send(b"new", PlanAck(plan.epoch))
    assert driver.last(b"w0", Go).plan.epoch == plan.epoch == 2


def test_a_job_whose_servers_do_not_come_back_ends_in_time() -> None:
    driver = running(servers=1)
    driver.restart()
    driver.back(b"w0", b"w1")
    driver.wait(driver.config.lease + driver.config.replacement + 1.0, beat=(b"w0", b"w1"))
    assert driver.last(b"w0", Failed).peer == "server 0"


def pass_fence(driver: JournalDriver, *peers: bytes) -> PlanMessage:
    """These workers, and the server, go through the fence that was announced last."""
    driver.come_to_fence(*peers)
    driver.acknowledge()
    return driver.last(peers[0], Go).plan


@pytest.mark.parametrize("moments", [(0,), (1,), (2,), (3,), (0, 1, 2, 3)])
def test_a_worker_that_came_late_is_known_with_what_it_has_named(moments: tuple[int, ...]) -> None:
    """The coordinator is killed at one of four moments, or at all of them."""

    def perhaps(moment: int, *peers: bytes) -> None:
        if moment in moments:
            driver.restart()
            driver.back(b"s0", *peers, epoch=0)
            driver.acknowledge()

    driver = running(min_workers=1)
    for peer in driver.worker_peers:
        driver.register(peer, 1, spec("a", 4), group="opt0")
    driver.close(b"w1")
    driver.wait(1.0, beat=(b"w0", b"s0"))
    driver.acknowledge()
    pass_fence(driver, b"w0")
    driver.clear()
    driver.send(b"new", hello("worker", 1, pid=999))
    perhaps(0, b"w0", b"new")
    assert driver.register(b"new", 1, spec("a", 4), group="opt0") == (0,)
    perhaps(1, b"w0", b"new")
    driver.send(
        b"w0", Heartbeat(driver.tokens[b"w0"], 3, 0, 0, b"", 0.0, {}, MemberReport(loops=True))
    )
    driver.send(b"new", Enter(1))
    assert [rank for rank, _ in pass_fence(driver, b"w0").members] == [0, 1]
    perhaps(2, b"w0", b"new")
    assert driver.register(b"w0", 2, spec("b", 4), group="opt0") == (1,)
    perhaps(3, b"w0", b"new")
    assert driver.register(b"new", 2, spec("b", 4), group="opt0") == (1,)
    driver.send(b"new", Register(3, "opt0", (spec("c", 4),)))
    driver.send(b"w0", Register(3, "opt0", (spec("d", 4),)))
    failed = driver.last(b"w0", Failed)
    assert "rank 0 is missing 'c'; rank 1 is missing 'd'" in failed.message, (
        "turns are compared as before"
    )


def test_e9_a_silent_server_is_not_blamed_on_the_worker_that_is_back_first() -> None:
    driver = running(workers=2, servers=2)
    driver.restart()
    driver.back(b"s0", b"s1")
    silent = MemberReport(silent={1: 60.0})
    driver.send(b"w0", Heartbeat(driver.tokens[b"w0"], 0, 1, 0, b"", 0.0, {}, silent))
    driver.wait(0.6)
    assert not driver.got(b"w0", Failed)
    later = MemberReport(silent={1: 9.9})  # a moment below the lease
    driver.send(b"w1", Heartbeat(driver.tokens[b"w1"], 0, 1, 0, b"", 0.0, {}, later))
    driver.wait(0.3)
    driver.send(b"s0", PlanAck(driver.last(b"s0", PlanMessage).epoch))
    assert driver.last(b"w0", Go).plan.lost == ((1, 0, 2),)


@pytest.mark.parametrize("least", [0, 1])
def test_another_process_with_host_pid_and_rank_of_a_member_is_not_that_member(least: int) -> None:
    """After a reboot a container's processes have the same numbers; it would push version 1."""
    driver = running(min_workers=least)
    driver.restart()
    driver.back(b"s0", b"w1")
    driver.acknowledge()
    driver.send(b"fresh", hello("worker", 0))
    assert not driver.got(b"fresh", Welcome)
    driver.back(b"w0")
    assert driver.got(b"w0", HeartbeatReply)

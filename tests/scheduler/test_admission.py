"""Who is let in, and what those who are not get to hear."""

from __future__ import annotations

from typing import Any

import pytest

from gradsum.proto.control import (
    Failed,
    Gather,
    Heartbeat,
    HeartbeatReply,
    Leave,
    Left,
    Refusal,
    Waiting,
    Welcome,
)
from gradsum.proto.plans import PlanAck, PlanMessage
from gradsum.ranges import format_ranges
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.members.events import Log
from gradsum.scheduler.coordinator.members.member import MemberState
from gradsum.scheduler.coordinator.members.membership import Membership

from .driver import CoreDriver, hello


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"protocol": 9}, "protocol version 9, the coordinator 6"),
        ({"world": 3}, "has a world size of 3, the coordinator expects 2 workers"),
        ({"rank": 2}, "rank 2 is outside a world of 2 workers"),
        ({"rank": -1}, "rank -1 is outside"),
        ({"rank": 0}, "rank 0 is taken by pid 100 on host"),
        ({"job": "other", "rank": 1}, "busy with job 'job', 1 of 2 workers"),
        ({"role": "spectator"}, "unknown role 'spectator'"),
        ({"host": "h" * 600}, "longer than 512"),
    ],
)
def test_refusals_name_cause_and_remedy(changes: dict[str, Any], text: str) -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.send(b"w0", hello("worker", 0))
    driver.send(b"x", hello(**{"role": "worker", "pid": 999, **changes}))
    driver.wait(1.0, beat=(b"w0",))
    refusal = driver.last(b"x", Refusal)
    assert text in refusal.message
    assert refusal.hint
    assert not driver.got(b"x", Welcome)
    assert len(driver.logs("warning")) == 1


def test_a_workers_child_that_claims_its_rank_is_told_the_owner() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.send(b"w0", hello("worker", 0, launcher="A"))
    driver.send(b"x", hello("worker", 0, pid=999, launcher="A"))
    driver.send(b"y", hello("worker", 0, pid=998, launcher="B"))
    driver.wait(1.0, beat=(b"w0",))
    hint = driver.last(b"x", Refusal).hint
    assert "that process started this one" in hint and "to run standalone" in hint
    assert driver.last(b"y", Refusal).hint == "give every process its own RANK"


def test_a_second_job_is_refused_while_the_first_runs() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    driver.send(b"x", hello("worker", 0, job="other", pid=999))
    assert "busy with job 'job', 2 of 2 workers; waiting" in driver.last(b"x", Waiting).text
    driver.send(b"y", hello("worker", None, pid=999))
    driver.wait(1.0, beat=(b"w0", b"w1", b"s0"))
    assert "busy with job 'job', 2 of 2 workers" in driver.last(b"x", Refusal).message
    assert len(driver.got(b"x", Refusal)) == 1
    assert "job 'job' already has 2 workers" in driver.last(b"y", Refusal).message


def test_a_job_that_comes_right_after_a_killed_one_waits_for_its_end() -> None:
    driver = CoreDriver(workers=1, servers=1)
    driver.start()
    driver.close(b"w0")  # killed: nobody said goodbye
    driver.send(b"x", hello("worker", 0, job="next", pid=999))
    assert "job 'job' is ending" in driver.last(b"x", Waiting).text
    driver.wait(1.0, beat=(b"s0",))
    assert driver.over() == [True]
    assert driver.last(b"x", Welcome).rank == 0
    assert driver.last(b"s0", PlanMessage).job == "next"


@pytest.mark.parametrize("job", ["job", "next"])
def test_a_hello_that_overtakes_a_disconnect_is_not_refused(job: str) -> None:
    driver = CoreDriver(workers=1, servers=1)
    driver.start()
    driver.send(b"x", hello("worker", 0, job=job, pid=999))
    driver.close(b"w0")
    driver.wait(1.0, beat=(b"s0",))
    assert driver.over() == [True]
    assert not driver.got(b"x", Refusal)
    assert driver.last(b"x", Welcome).rank == 0


@pytest.mark.parametrize("job", ["job", "next"])
def test_a_process_that_begins_again_waits_until_the_others_have_left(job: str) -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    driver.send(b"w0", Leave("done"))
    driver.send(b"again", hello("worker", 0, job=job))
    driver.wait(5.0, beat=(b"w1", b"s0"))
    assert "job 'job' is ending" in driver.last(b"again", Waiting).text
    driver.send(b"x", hello("worker", 0, job="job", pid=999))
    assert "rank 0 has left job 'job'" in driver.last(b"x", Refusal).message
    driver.send(b"w1", Leave("done"))
    driver.wait(1.0, beat=(b"s0",))
    assert not driver.got(b"again", Refusal)
    assert driver.last(b"again", Welcome).rank == 0


def test_a_process_on_another_machine_is_not_the_one_that_has_left() -> None:
    """Containers may share host name and pid."""
    driver = CoreDriver(workers=2, servers=1)
    for rank, peer in enumerate(driver.worker_peers):
        driver.send(peer, hello("worker", rank, machine="A"))
    driver.start()
    driver.send(b"w0", Leave("done"))
    driver.send(b"again", hello("worker", 0, machine="A"))
    driver.send(b"x", hello("worker", 0, machine="B"))
    assert "rank 0 has left job 'job'" in driver.last(b"x", Refusal).message
    assert not driver.got(b"again", Refusal)


def test_refusals_are_logged_under_a_key_since_strangers_can_cause_any_number() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.send(b"x", hello("worker", 7))
    assert [a.key for a in driver.actions if isinstance(a, Log)] == ["refused"]


def test_ranks_are_given_out_lowest_first_to_those_who_have_none() -> None:
    driver = CoreDriver(workers=3, servers=1)
    driver.send(b"a", hello("worker", 1))
    for number, peer in enumerate((b"b", b"c")):
        driver.send(peer, hello("worker", None, pid=500 + number))
    assert [driver.last(peer, Welcome).rank for peer in (b"a", b"b", b"c")] == [1, 0, 2]


def test_a_hello_that_comes_again_gets_the_same_welcome() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.send(b"w0", hello("worker", None), hello("worker", None))
    one, two = driver.got(b"w0", Welcome)
    assert one == two
    driver.send(b"new", hello("worker", 0, token=one.token))
    assert driver.last(b"new", Welcome) == one, "a reconnect with its token"
    driver.close(b"w0")
    driver.wait(5.0, beat=(b"new",))
    assert driver.core.phase is JobPhase.WAITING, "the old connection's end means nothing"


def test_a_process_whose_welcome_was_lost_is_recognised() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.send(b"w0", hello("worker", 0))
    driver.close(b"w0")
    driver.send(b"again", hello("worker", 0))
    assert driver.last(b"again", Welcome) == driver.last(b"w0", Welcome)


def test_a_heartbeat_repairs_an_unnoticed_reconnect() -> None:
    driver = CoreDriver(workers=1, servers=1)
    driver.start()
    driver.close(b"w0")
    driver.send(b"new", Heartbeat(driver.tokens[b"w0"], 0, 1, 0, b"", 0.0, {}))
    assert driver.last(b"new", HeartbeatReply).epoch == 1
    assert driver.last(b"new", PlanMessage).epoch == 1
    driver.tokens[b"new"] = driver.tokens[b"w0"]
    driver.wait(3.0, beat=(b"new", b"s0"))
    assert driver.core.phase is JobPhase.RUNNING


@pytest.mark.parametrize("token", [b"", b"guess"])
def test_a_heartbeat_of_an_unknown_member_is_asked_for_a_hello(token: bytes) -> None:
    driver = CoreDriver(workers=1, servers=1)
    driver.start()
    for peer in (b"stranger", b"w0"):
        driver.send(peer, Heartbeat(token, 0, 0, 0, b"", 0.0, {}))
        assert "must register again" in driver.last(peer, Refusal).message
    driver.beat(b"w0")
    assert driver.got(b"w0", HeartbeatReply)


def test_places_are_freed_before_the_job_runs_and_taken_again() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.send(b"w0", hello("worker", 0))
    driver.send(b"w0", Leave("changed its mind"))
    assert driver.last(b"w0", Left) == Left(0)
    assert driver.core.phase is JobPhase.IDLE
    driver.send(b"x", hello("worker", 0, job="another", pid=7))
    driver.close(b"x")
    driver.wait(1.0)
    assert driver.core.phase is JobPhase.IDLE
    assert any("worker rank 0 (host:pid 7) ended" in text for text in driver.logs("warning"))
    driver.gather_members()
    driver.acknowledge()
    assert driver.last(b"w0", PlanMessage).job == "job"
    assert driver.over() == [], "no job has run"


def test_a_member_lost_before_the_servers_acknowledged_takes_the_plan_back() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.gather_members()
    driver.close(b"w1")
    driver.wait(1.0, beat=(b"w0", b"s0"))
    assert driver.core.phase is JobPhase.WAITING
    driver.acknowledge()
    assert not driver.got(b"w0", PlanMessage)
    driver.send(b"y", hello("worker", 1, pid=77))
    driver.acknowledge()
    plan = driver.last(b"y", PlanMessage)
    assert plan.epoch == 2
    assert dict(plan.members)[1] == driver.last(b"y", Welcome).incarnation


def test_late_messages_of_a_dead_process_do_not_revive_it() -> None:
    """Rank 1 dies before the job runs, another process takes its place, then the dead one's
    messages come, by its own connection and by a new one."""
    driver = CoreDriver(workers=2, servers=1)
    driver.send(b"s0", hello("server", 0))
    driver.send(b"w1", hello("worker", 1))
    first = driver.last(b"w1", Welcome)
    driver.close(b"w1")
    driver.wait(1.0, beat=(b"s0",))
    driver.send(b"new", hello("worker", 1, pid=77))
    second = driver.last(b"new", Welcome)
    assert second.incarnation > first.incarnation and second.token != first.token
    driver.clear()
    driver.send(b"w1", PlanAck(1), Gather(1, "barrier", 1, b""), Leave("late"))
    for peer in (b"w1", b"elsewhere"):
        driver.beat(peer)
        driver.send(peer, Heartbeat(first.token, 0, 1, 0, b"", 0.0, {}))
        assert {type(m) for m in driver.inbox[peer]} == {Refusal}
    assert len(driver.junk()) >= 2
    assert driver.core.phase is JobPhase.WAITING, "rank 0 is still missing"
    driver.send(b"w0", hello("worker", 0))
    driver.acknowledge()
    assert dict(driver.last(b"new", PlanMessage).members)[1] == second.incarnation
    assert not driver.got(b"w1", PlanMessage)


def test_servers_beyond_the_number_are_welcome_and_have_their_share_of_the_next_job() -> None:
    driver = CoreDriver(workers=1, servers=1)
    driver.send(b"s0", hello("server", 0))
    driver.send(b"extra", hello("server", 5))
    assert driver.last(b"extra", Welcome).rank == 1
    driver.close(b"s0")
    driver.wait(1.0, beat=(b"extra",))
    driver.send(b"w0", hello("worker", 0))
    assert driver.last(b"extra", Welcome).rank == 0, "places of a plan are without gaps"
    (server,) = driver.last(b"extra", PlanMessage).servers
    assert (server.number, server.weight) == (0, 1.0)


def test_a_server_that_leaves_when_idle_frees_its_place() -> None:
    driver = CoreDriver(workers=1, servers=1)
    driver.send(b"s0", hello("server", 0))
    driver.send(b"s0", Leave("SIGTERM"))
    assert driver.last(b"s0", Left) == Left(0)
    driver.send(b"t", hello("server", 1))
    assert driver.last(b"t", Welcome).rank == 0


def test_the_start_has_a_deadline() -> None:
    driver = CoreDriver(workers=2, servers=1, start_timeout=30.0)
    driver.send(b"s0", hello("server", 0))
    driver.send(b"w0", hello("worker", 0))
    driver.wait(29.0, beat=(b"w0", b"s0"))
    assert not driver.got(b"w0", Failed)
    driver.wait(2.0, beat=(b"w0", b"s0"))
    text = driver.last(b"w0", Failed).message
    assert "did not start within 30 s: waiting for worker rank 1; here: worker rank 0" in text
    assert driver.over() == []
    driver.wait(6.0, beat=(b"w0", b"s0"))
    assert driver.over() == [True]


def test_listing_folds_runs() -> None:
    assert format_ranges([5, 0, 1, 2]) == "0-2, 5"
    assert format_ranges([]) == ""


def test_leaving_before_the_start_does_not_block_a_relaunch() -> None:
    members = Membership(2, 1, lambda: b"token")
    for rank in (0, 1):
        members.enter(rank, b"w%d" % rank, hello("worker", rank, launcher="one"), 0.0)
    members.depart(members.workers[0], MemberState.LEFT)
    members.reset(failed=True)
    assert members.over == {}


def test_the_next_process_of_a_launchers_rank_waits_for_the_next_job() -> None:
    driver = CoreDriver(workers=2, servers=1)
    for rank, peer in enumerate(driver.worker_peers):
        driver.send(peer, hello("worker", rank, launcher="L"))
    driver.start()
    driver.send(b"w0", Leave("done"))
    driver.send(b"next", hello("worker", 0, launcher="L", pid=999))
    driver.send(b"w1", Leave("done"))
    driver.wait(1.0, beat=(b"s0",))
    assert driver.last(b"next", Welcome).rank == 0

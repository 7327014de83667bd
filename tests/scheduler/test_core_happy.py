"""A job that goes well, from the first Hello to the last Leave."""

from __future__ import annotations

import pytest

from gradsum.proto.control import (
    Failed,
    Gather,
    Gathered,
    Heartbeat,
    HeartbeatReply,
    JobEnd,
    Leave,
    Left,
    LongestWait,
    MemberReport,
    Register,
    Registered,
    StatusQuery,
    StatusReply,
    TableMessage,
    Waiting,
    Welcome,
)
from gradsum.proto.plans import PlanAck, PlanMessage
from gradsum.scheduler.coordinator.job_phases import JobPhase

from .driver import CoreDriver, digest, hello, spec


def test_welcome_names_rank_world_and_an_increasing_incarnation() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.gather_members()
    server, one, two = (driver.last(peer, Welcome) for peer in (b"s0", b"w0", b"w1"))
    assert (server.rank, one.rank, two.rank) == (0, 0, 1)
    assert server.incarnation < one.incarnation < two.incarnation
    assert {one.world, two.world} == {2}
    assert len({server.token, one.token, two.token}) == 3
    assert (one.coordinator, one.heartbeat, one.lease) == ("c0ffee", 0.5, 10.0)


def test_plan_goes_to_servers_first_and_to_workers_without_tokens() -> None:
    driver = CoreDriver(workers=2, servers=2)
    driver.gather_members()
    assert not driver.got(b"w0", PlanMessage)
    plan = driver.last(b"s1", PlanMessage)
    assert plan.tokens == ((0, driver.tokens[b"w0"]), (1, driver.tokens[b"w1"]))
    driver.send(b"s0", PlanAck(plan.epoch))
    assert not driver.got(b"w0", PlanMessage)
    driver.send(b"s1", PlanAck(plan.epoch))
    assert driver.last(b"w1", PlanMessage) == plan._replace(tokens=())
    assert (plan.epoch, plan.job, plan.fence, plan.packing) == (1, "job", 0, ())
    assert [(s[0], s.data, s.weight) for s in plan.servers] == [
        (0, "tcp://127.0.0.1:5200", 0.5),
        (1, "tcp://127.0.0.1:5201", 0.5),
    ]
    assert driver.core.phase is JobPhase.RUNNING


@pytest.mark.parametrize(("servers", "mebibytes"), [(1, 4), (2, 2), (4, 1), (9, 1)])
def test_the_first_slices_of_a_tensor_use_the_links_of_several_servers(
    servers: int, mebibytes: int
) -> None:
    driver = CoreDriver(workers=1, servers=servers, auto_slices=True)
    driver.gather_members()
    assert driver.last(b"s0", PlanMessage).slice_bytes == mebibytes << 20


def test_plan_is_repeated_until_each_server_has_acknowledged() -> None:
    driver = CoreDriver(workers=1, servers=2)
    driver.gather_members()
    driver.send(b"s0", PlanAck(1))
    driver.clear()
    driver.wait(1.3, beat=(b"w0", b"s0", b"s1"))
    assert driver.got(b"s0", PlanMessage) == []
    assert len(driver.got(b"s1", PlanMessage)) == 1


def test_register_gather_heartbeat_leave() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    keys = driver.register(b"w0", 1, spec("a", 2, 3), spec("b", 4))
    assert keys == (0, 1)
    for peer in (b"s0", b"w0", b"w1"):
        assert driver.last(peer, TableMessage) == TableMessage(0, (spec("a", 2, 3), spec("b", 4)))
    mine = [type(m) for m in driver.inbox[b"w0"]]
    assert mine.index(TableMessage) < mine.index(Registered)
    driver.clear()
    assert driver.register(b"w1", 7, spec("b", 4), spec("a", 2, 3)) == (1, 0)
    assert not driver.got(b"w1", TableMessage)

    driver.send(b"w0", Gather(2, "t", 1, b"zero"))
    assert not driver.got(b"w0", Gathered)
    driver.send(b"w1", Gather(8, "t", 1, b"one"))
    assert driver.last(b"w0", Gathered) == Gathered(2, {0: b"zero", 1: b"one"})
    assert driver.last(b"w1", Gathered) == Gathered(8, {0: b"zero", 1: b"one"})

    same = digest(spec("a", 2, 3), spec("b", 4))
    driver.send(b"w1", Heartbeat(driver.tokens[b"w1"], 5, 1, 2, same, 0.5, {"bytes": 7}))
    assert driver.last(b"w1", HeartbeatReply) == HeartbeatReply(1, 2, 0, ())

    driver.send(b"w1", Leave("done"))
    assert driver.last(b"w1", Left) == driver.last(b"w0", Left) == Left(1)
    assert driver.over() == []
    driver.beat(b"w0")
    assert driver.last(b"w0", HeartbeatReply).left == (1,)
    driver.send(b"w0", Leave("done"))
    assert driver.last(b"s0", JobEnd) == JobEnd("job", False)
    assert driver.over() == [False]
    assert driver.core.phase is JobPhase.IDLE


def test_next_job_gets_a_clean_table_and_higher_epoch_and_incarnations() -> None:
    driver = CoreDriver(workers=1, servers=1)
    driver.start()
    driver.register(b"w0", 1, spec("w", 4))
    driver.send(b"w0", Leave(""))
    driver.clear()
    driver.send(b"x", hello("worker", 0, job="second", pid=9))
    plan = driver.last(b"s0", PlanMessage)
    assert (plan.job, plan.epoch, plan.versions) == ("second", 2, ())
    driver.acknowledge()
    assert driver.last(b"x", Welcome).incarnation == 3
    assert driver.register(b"x", 1, spec("other", 1), spec("w", 2, 3)) == (0, 1)


def test_waiting_says_who_is_missing_at_once_and_every_two_seconds() -> None:
    driver = CoreDriver(workers=3, servers=2)
    driver.send(b"s0", hello("server", 0))
    driver.send(b"w2", hello("worker", 2))
    text = (
        "waiting for 1 of 2 servers and for worker ranks 0-1; "
        "here: worker rank 2 (host pid 102), server 0"
    )
    assert driver.last(b"w2", Waiting) == Waiting(text)
    assert driver.logs("info").count(text) == 1
    driver.clear()
    driver.wait(4.3, beat=(b"s0", b"w2"))
    assert driver.got(b"w2", Waiting) == [Waiting(text)] * 2
    assert driver.got(b"s0", Waiting) == [Waiting(text)] * 2
    assert text not in driver.logs()
    driver.send(b"w0", hello("worker", 0))
    driver.wait(2.1, beat=(b"s0", b"w2"))
    assert (
        "for worker rank 1; here: worker ranks 0 (host pid 100), 2"
        in driver.last(b"w2", Waiting).text
    )


def test_status_shows_members_servers_and_who_has_not_named_a_tensor() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    driver.register(b"w0", 1, spec("a", 8))
    same = digest(spec("a", 8))
    driver.send(b"w1", Heartbeat(driver.tokens[b"w1"], 3, 1, 1, same, 6.5, {"rounds": 4}))
    driver.now += 0.25
    driver.send(b"anybody", StatusQuery(11))
    reply = driver.last(b"anybody", StatusReply)
    status = reply.status
    assert reply.req == 11
    assert (status["state"], status["job"], status["epoch"]) == ("running", "job", 1)
    assert (status["tensors"], status["bytes"], status["packing"]) == (1, 32, 0)
    assert status["unnamed"] == {"a": [1]}
    rank1 = status["members"][1]
    assert (rank1["step"], rank1["age"], rank1["stalled"]) == (3, 0.25, True)
    assert rank1["info"] == {"rounds": 4}
    assert status["servers"][0]["address"] == "tcp://127.0.0.1:5200"
    assert status["servers"][0]["weight"] == 1.0


def test_the_status_says_who_waits_for_whom() -> None:
    driver = CoreDriver(workers=4, servers=1)
    driver.start()
    reports = {
        b"w0": (2.5, "a", (1,)),
        b"w2": (5.25, "b", (1,)),
        b"w3": (1.5, "c", ()),
    }
    for peer, wait in reports.items():
        report = MemberReport(waits=LongestWait(*wait))
        driver.send(peer, Heartbeat(driver.tokens[peer], 3, 1, 0, b"", 0.0, {}, report))
    driver.send(b"anybody", StatusQuery(1))
    found = driver.last(b"anybody", StatusReply).status["waits"]
    assert [
        {key: it[key] for key in ("missing", "ranks", "seconds", "tensor")} for it in found
    ] == [
        {"missing": [1], "ranks": [0, 2], "seconds": 5.25, "tensor": "b"},
        {"missing": [], "ranks": [3], "seconds": 1.5, "tensor": "c"},
    ]


def test_a_request_that_comes_again_is_answered_again_and_executed_once() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    request = Register(1, "opt0", (spec("a", 2),))
    driver.send(b"w0", request, request)
    assert driver.got(b"w0", Registered) == [Registered(1, (0,))] * 2
    assert len(driver.got(b"s0", TableMessage)) == 1
    driver.register(b"w1", 1, spec("a", 2), group="opt0")
    assert driver.over() == []
    assert driver.core.phase is JobPhase.RUNNING


def test_a_job_may_take_what_its_servers_have_said_whatever_the_coordinator_has() -> None:
    driver = CoreDriver(workers=1, servers=2)
    for index, peer in enumerate(driver.server_peers):
        driver.send(peer, hello("server", index, host=f"node{index}", memory=400))
    driver.send(b"w0", hello("worker", 0))
    driver.acknowledge()
    assert driver.register(b"w0", 1, spec("fits", 150)) == (0,)
    driver.send(b"w0", Register(2, "", (spec("more", 1),)))
    failed = driver.last(b"w0", Failed)
    assert (failed.req, failed.tensor) == (2, "more")
    assert "needs 604, the limit is 600" in failed.message

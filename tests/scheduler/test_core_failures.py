"""Losses, aborts, mismatches, stops: everybody hears why, and the next job is clean."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradsum.proto.codec import pack
from gradsum.proto.control import (
    CONTROL,
    Abort,
    Failed,
    Gather,
    Gathered,
    Heartbeat,
    Hello,
    JobEnd,
    Joined,
    Leave,
    Left,
    MemberReport,
    Refusal,
    Register,
    Registered,
    StatusQuery,
    StatusReply,
    TableMessage,
    Waiting,
    Welcome,
    WindowReport,
)
from gradsum.proto.limits import MAX_CONTROL
from gradsum.proto.plans import AtFence, FenceAck, FetchPlan, PlanAck, PlanMessage, Replan
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.members.events import Disconnected, Received, Send, Stop, Tick
from tests.proto.strategies import record

from .driver import CoreDriver, digest, hello, spec


def failure(driver: CoreDriver, peer: bytes) -> Failed:
    """The job's failure as a peer heard it."""
    found = [m for m in driver.got(peer, Failed) if m.req == 0 and not m.tensor]
    assert found, f"{peer!r} heard of no failure: {driver.inbox.get(peer)}"
    return found[0]


def test_the_worker_that_died_first_is_named() -> None:
    driver = CoreDriver(workers=3, servers=1)
    driver.start()
    for peer in (b"w2", b"w1"):
        driver.wait(0.01)
        driver.close(peer)
    driver.wait(1.0, beat=(b"w0", b"s0"))
    assert failure(driver, b"w0").peer == "worker 2"


def test_a_killed_worker_ends_the_job_for_all_within_a_second() -> None:
    driver = CoreDriver(workers=3, servers=1)
    driver.start()
    driver.close(b"w1")
    driver.wait(1.0, beat=(b"w0", b"w2", b"s0"))
    for peer in (b"w0", b"w2"):
        lost = failure(driver, peer)
        assert (lost.kind, lost.peer) == ("PeerLost", "worker 1")
        assert "worker rank 1 (host:pid 101) ended: its connection closed" in lost.message
        assert lost.hint
    assert not driver.got(b"s0", JobEnd), "workers have some seconds to go"
    driver.send(b"w0", Abort("a peer is lost"))
    assert driver.last(b"w0", Left) == Left(0)
    driver.close(b"w2")
    assert driver.last(b"s0", JobEnd) == JobEnd("job", True)
    assert driver.over() == [True]


def test_a_failure_names_the_rank_that_had_exited_before() -> None:
    driver = CoreDriver(workers=4, servers=1)
    driver.start()
    driver.send(b"w3", Leave("done"))
    driver.wait(1.0, beat=(b"w0", b"w1", b"w2", b"s0"))
    driver.send(b"w2", Leave("done"))
    driver.close(b"w1")
    driver.wait(1.0, beat=(b"w0", b"s0"))
    assert failure(driver, b"w0").message.endswith("closed; rank 3 had exited before")


def test_members_get_more_time_to_reconnect_after_all_connections_have_closed() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    for peer in (b"w0", b"w1", b"s0"):
        driver.close(peer)
    driver.wait(0.5)
    for peer in (b"w0", b"s0"):
        driver.tokens[b"new " + peer] = driver.tokens[peer]
        driver.beat(b"new " + peer)
    driver.wait(2.0, beat=(b"new w0", b"new s0"))
    assert not driver.got(b"new w0", Failed)
    driver.wait(1.0, beat=(b"new w0", b"new s0"))
    assert failure(driver, b"new w0").peer == "worker 1"


def test_workers_that_do_not_exit_are_dropped_after_five_seconds() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    driver.send(b"w1", Abort("ValueError: no"))
    driver.wait(4.9, beat=(b"w0", b"s0"))
    assert driver.over() == []
    driver.wait(0.5, beat=(b"w0", b"s0"))
    assert driver.over() == [True]
    driver.clear()
    driver.beat(b"w0")
    assert "must register again" in driver.last(b"w0", Refusal).message


def test_an_abort_carries_its_cause_to_the_others() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    driver.send(b"w0", Abort("ZeroDivisionError: division by zero"))
    assert "rank 0 (host:pid 100) ended: ZeroDivisionError" in failure(driver, b"w1").message
    assert not driver.got(b"w0", Failed)


def test_a_failure_is_repeated_at_heartbeats_until_the_worker_goes() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    driver.send(b"w0", Abort("x"))
    driver.inbox.clear()  # the first one was lost on the way
    driver.beat(b"w1")
    assert failure(driver, b"w1").peer == "worker 0"
    driver.send(b"w1", Leave(""))
    assert driver.over() == [True]


def test_silence_is_suspected_at_two_seconds_and_ends_at_the_lease() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    others = (b"w0", b"s0")
    driver.wait(2.6, beat=others)
    [warning] = driver.logs("warning")
    assert "no heartbeat from worker rank 1 (host:pid 101) for 2." in warning
    driver.wait(7.0, beat=others)
    assert driver.core.phase is JobPhase.RUNNING
    driver.wait(1.0, beat=others)
    assert "no heartbeat for 10." in failure(driver, b"w0").message


def test_a_heartbeat_clears_a_suspected_member() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    driver.wait(9.0, beat=(b"w0", b"s0"))
    driver.beat(b"w1")
    driver.wait(9.0, beat=(b"w0", b"s0"))
    assert driver.core.phase is JobPhase.RUNNING
    assert len(driver.logs("warning")) == 2


def test_a_paused_coordinator_reads_its_messages_before_evicting() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    driver.now += 60.0
    driver.step(Tick())  # its I/O thread has just been woken, too: what came is not yet here
    driver.wait(0.2)
    driver.wait(9.0, beat=(b"w0", b"w1", b"s0"))
    assert (driver.core.phase, driver.logs("warning")) == (JobPhase.RUNNING, [])
    driver.wait(11.0, beat=(b"w0", b"s0"))
    assert "rank 1 (host:pid 101) ended: no heartbeat for 10." in failure(driver, b"w0").message


@pytest.mark.parametrize("how", ["close", "silence", "leave", "abort"])
def test_a_lost_server_is_named_with_its_address(how: str) -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    if how == "close":
        driver.close(b"s0")
    elif how == "leave":
        driver.send(b"s0", Leave("SIGTERM"))
    elif how == "abort":
        driver.send(b"s0", Abort("out of memory"))
    driver.wait(1.0 if how != "silence" else 10.5, beat=(b"w0", b"w1"))
    assert "no server is left, waiting 30 s for another one" in driver.last(b"w0", Waiting).text
    driver.wait(30.0, beat=(b"w0", b"w1"))
    for peer in (b"w0", b"w1"):
        lost = failure(driver, peer)
        assert (lost.kind, lost.peer) == ("PeerLost", "server 0")
        assert "server 0 (host:pid 200, tcp://127.0.0.1:5200)" in lost.message
    driver.send(b"w0", Leave(""))
    driver.send(b"w1", Leave(""))
    assert driver.over() == [True]
    driver.clear()
    driver.send(b"t", hello("server", 9))
    for rank in range(2):
        driver.send(b"x%d" % rank, hello("worker", rank, job="next", pid=600 + rank))
    assert driver.last(b"t", PlanMessage).job == "next"


def test_a_mismatch_reaches_every_rank_that_named_the_tensor_and_the_job_goes_on() -> None:
    driver = CoreDriver(workers=3, servers=1)
    driver.start()
    driver.register(b"w0", 1, spec("x", 2, 3))
    driver.clear()
    driver.send(b"w1", Register(5, "", (spec("x", 3, 2),)))
    asker, other = driver.last(b"w1", Failed), driver.last(b"w0", Failed)
    assert (asker.req, other.req) == (5, 0)
    assert asker.kind == other.kind == "MismatchError"
    assert asker.tensor == other.tensor == "x"
    assert asker.message == other.message
    assert "rank 0: float32[2, 3]; rank 1: float32[3, 2]" in asker.message
    assert not driver.got(b"w2", Failed)
    driver.send(b"w1", Register(5, "", (spec("x", 3, 2),)))
    assert driver.last(b"w1", Failed) == asker, "asked again, told again"
    assert driver.register(b"w1", 6, spec("y", 4)) == (1,)
    assert driver.register(b"w0", 7, spec("y", 4)) == (1,)
    assert driver.core.phase is JobPhase.RUNNING


def test_different_sets_of_parameters_end_the_job_by_name() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    driver.register(b"w0", 1, spec("a"), spec("b"), group="opt0")
    driver.register(b"w1", 1, spec("a"), spec("c"), group="opt0")
    for peer in (b"w0", b"w1"):
        error = failure(driver, peer)
        assert error.kind == "MismatchError"
        assert "rank 0 is missing 'c'; rank 1 is missing 'b'" in error.message
    assert driver.core.phase is JobPhase.FAILED


def test_different_numbers_of_backward_passes_end_the_job() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    driver.register(b"w0", 1, spec("a", pack="opt0"))
    driver.send(b"w0", WindowReport("opt0", {0: 1}, (0,)))
    driver.send(b"w1", WindowReport("opt0", {0: 2}, (0,)))
    error = failure(driver, b"w1")
    assert "1 on rank 0, 2 on rank 1" in error.message
    assert "backward_passes_per_step" in error.hint


def test_gathers_after_somebody_left_fail_and_joins_do_not() -> None:
    driver = CoreDriver(workers=3, servers=1)
    driver.start()
    driver.send(b"w0", Gather(1, "barrier", 1, b""))
    driver.send(b"w2", Joined(4))
    driver.send(b"w1", Gather(1, "barrier", 1, b""))
    assert driver.last(b"w0", Gathered).values == {0: b"", 1: b""}
    driver.send(b"w0", Gather(2, "barrier", 2, b""))
    driver.send(b"w1", Leave("out of data"))
    error = driver.last(b"w0", Failed)
    assert (error.req, error.kind, error.peer) == (2, "PeerLost", "worker 1")
    assert "join()" in error.hint
    assert driver.core.phase is JobPhase.RUNNING


def test_e7_join_ends_when_all_have_joined_and_then_gathers_are_everybodys_again() -> None:
    driver = CoreDriver(workers=3, servers=1)
    driver.start()
    driver.send(b"w2", Joined(4))
    driver.send(b"w0", Joined(5), Joined(5))
    assert not driver.got(b"w0", Gathered)
    driver.send(b"w1", Joined(6))
    answers = [driver.last(peer, Gathered) for peer in (b"w0", b"w1", b"w2")]
    assert answers == [Gathered(req, {1: b"last"}) for req in (5, 6, 4)]
    driver.clear()
    driver.send(b"w0", Gather(7, "after", 1, b"a"))
    driver.send(b"w1", Gather(7, "after", 1, b"b"))
    assert not driver.got(b"w0", Gathered), "rank 2 is awaited"
    driver.send(b"w2", Gather(7, "after", 1, b"c"))
    assert driver.last(b"w0", Gathered).values == {0: b"a", 1: b"b", 2: b"c"}
    driver.beat(b"w0")
    assert driver.inbox[b"w0"][-1].left == ()


def test_stop_tells_workers_and_servers() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    driver.step(Stop("SIGTERM"))
    for peer in (b"w0", b"w1"):
        assert "the coordinator was stopped by SIGTERM" in failure(driver, peer).message
    assert driver.last(b"s0", JobEnd).failed
    assert driver.over() == [True]
    assert driver.step(Stop("SIGTERM")) == []


def test_a_late_leave_is_answered_though_the_job_is_over() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    driver.send(b"w0", Leave(""))
    driver.clear()
    driver.send(b"w0", Leave(""))
    assert driver.got(b"w0", Left) == [Left(0)]
    assert not driver.got(b"w1", Left), "announced once"
    driver.send(b"w1", Leave(""))
    driver.clear()
    driver.send(b"w1", Leave(""))
    assert driver.last(b"w1", Left) == Left(1)
    assert driver.over() == []


def test_a_late_plan_ack_of_the_last_job_does_not_start_the_next() -> None:
    driver = CoreDriver(workers=1, servers=2)
    driver.start()
    driver.send(b"w0", Leave(""))
    driver.send(b"x", hello("worker", 0, job="next", pid=5))
    driver.send(b"s0", PlanAck(1), PlanAck(2))
    driver.send(b"s1", PlanAck(1))
    assert not driver.got(b"x", PlanMessage)
    driver.send(b"s1", PlanAck(2))
    assert driver.last(b"x", PlanMessage).epoch == 2


def test_fetch_plan_brings_plan_and_table_from_a_place_on() -> None:
    driver = CoreDriver(workers=1, servers=1)
    driver.start()
    driver.register(b"w0", 1, spec("a"), spec("b"), spec("c"))
    driver.clear()
    driver.send(b"w0", FetchPlan(1))
    assert driver.last(b"w0", PlanMessage).tokens == ()
    assert driver.last(b"w0", TableMessage) == TableMessage(1, (spec("b"), spec("c")))
    driver.send(b"s0", FetchPlan(0))
    assert driver.last(b"s0", PlanMessage).tokens == ((0, driver.tokens[b"w0"]),)
    assert len(driver.last(b"s0", TableMessage).specs) == 3


def test_messages_of_strangers_and_of_the_wrong_kind_are_junk() -> None:
    driver = CoreDriver(workers=1, servers=1)
    driver.start()
    driver.send(b"stranger", Gather(1, "t", 1, b""), PlanAck(1), JobEnd("job", True))
    driver.send(b"w0", JobEnd("job", True), Registered(1, ()), PlanAck(1))
    driver.send(b"s0", Gather(1, "t", 1, b""), Register(1, "", (spec("x"),)))
    assert len(driver.junk()) == 7
    assert driver.inbox == {}
    assert driver.core.phase is JobPhase.RUNNING


def test_counters_that_are_too_large_or_too_deep_are_left_out_of_the_status() -> None:
    driver = CoreDriver(workers=1, servers=1)
    driver.start()
    deep: Any = 1
    for _ in range(600):
        deep = (deep,)
    for info in ({"x": deep}, {"x": "y" * 5000}):
        driver.send(b"w0", Heartbeat(driver.tokens[b"w0"], 0, 1, 0, b"", 0.0, info))
        driver.send(b"w0", StatusQuery(1))
        reply = driver.last(b"w0", StatusReply)
        assert reply.status["members"][0]["info"] == {}
        assert len(pack(reply.status)) < MAX_CONTROL


def test_the_status_of_a_thousand_members_fits_a_message() -> None:
    driver = CoreDriver(workers=1000, servers=40)
    driver.start()
    for peer in driver.worker_peers:
        info = {"text": "x" * 1000, "pushed": 1 << 40, "passed": (7, 1.5), "pulled": "y" * 900}
        driver.send(peer, Heartbeat(driver.tokens[peer], 1, 1, 0, b"", 0.0, info))
    driver.send(b"w0", StatusQuery(1))
    reply = driver.last(b"w0", StatusReply)
    assert len(CONTROL.encode(reply)) < MAX_CONTROL
    assert reply.status["members"][3]["info"] == {"pushed": 1 << 40, "passed": (7, 1.5)}


NUMBERS = st.sampled_from([-1, 0, 1, 2, 3, 7, (1 << 63) - 1, (1 << 64) - 1])
TEXTS = st.sampled_from(["", "t", "opt0", "opt1", "job", "other"])
COUNTS = st.dictionaries(NUMBERS, NUMBERS, max_size=3)
TOKENS = st.sampled_from([b"", b"token%011d" % 0, b"token%011d" % 1, b"token%011d" % 2])
SPECS = st.lists(
    st.one_of(
        st.builds(
            spec, st.sampled_from("abc"), st.integers(0, 2), pack=st.sampled_from(["", "opt0"])
        ),
        NUMBERS,
    ),
    max_size=3,
).map(tuple)
MESSAGES = st.one_of(
    st.builds(
        Hello,
        st.sampled_from([1, 1, 1, 2]),
        st.sampled_from(["worker", "server", "?"]),
        TEXTS,
        st.one_of(st.none(), NUMBERS),
        st.one_of(st.none(), NUMBERS),
        st.just("host"),
        NUMBERS,
        NUMBERS,
        TEXTS,
        TEXTS,
        TOKENS,
    ),
    st.builds(PlanAck, NUMBERS),
    st.builds(FetchPlan, NUMBERS),
    st.builds(Register, NUMBERS, TEXTS, SPECS, st.booleans()),
    st.builds(Gather, NUMBERS, TEXTS, NUMBERS, st.binary(max_size=2)),
    st.builds(WindowReport, TEXTS, COUNTS, st.lists(NUMBERS, max_size=3).map(tuple)),
    st.builds(
        Heartbeat,
        *(TOKENS, NUMBERS, NUMBERS, NUMBERS, st.just(b""), st.just(0.5), st.just({})),
        record(MemberReport),  # an inferred strategy has integers that msgpack cannot carry
    ),
    st.builds(FenceAck, NUMBERS, st.booleans(), NUMBERS),
    st.builds(AtFence, NUMBERS, COUNTS),
    st.builds(Replan, NUMBERS, NUMBERS, NUMBERS),
    st.builds(Joined, NUMBERS),
    st.builds(Leave, TEXTS),
    st.builds(Abort, TEXTS),
    st.builds(StatusQuery, NUMBERS),
    st.builds(JobEnd, TEXTS, st.booleans()),
)
PEERS = st.sampled_from([b"w0", b"w1", b"s0", b"x"])
EVENTS = st.one_of(
    st.builds(Received, PEERS, MESSAGES),
    st.builds(Received, PEERS, MESSAGES),
    st.builds(Received, PEERS, MESSAGES),
    st.builds(Disconnected, PEERS),
    st.just(Tick()),
)


@settings(max_examples=300, deadline=None)
@given(st.lists(st.tuples(EVENTS, st.sampled_from([0.0, 0.1, 1.0, 11.0])), max_size=40))
def test_the_coordinator_survives_any_input_and_sends_valid_messages(
    events: list[tuple[Any, float]],
) -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    for event, pause in events:
        driver.now += pause
        for action in driver.step(event):
            if isinstance(action, Send):
                data = CONTROL.encode(action.message)
                assert type(CONTROL.decode(data)) is type(action.message)
    driver.step(Stop("SIGTERM"))
    assert driver.core.phase is JobPhase.IDLE
    driver.send(b"new server", hello("server", 700))
    for rank, peer in enumerate((b"y0", b"y1")):
        driver.send(peer, hello("worker", rank, job="after", pid=800 + rank))
    assert driver.last(b"y0", Welcome).rank == 0, "still at work"
    assert driver.last(b"y1", Welcome).rank == 1


def test_i1_a_member_with_another_table_ends_the_job_by_name() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.start()
    driver.register(b"w0", 1, spec("a", 8))
    other = digest(spec("a", 9))
    driver.send(b"w1", Heartbeat(driver.tokens[b"w1"], 0, 1, 1, other, 0.0, {}))
    failure = driver.last(b"w0", Failed)
    assert (failure.req, failure.kind, failure.tensor) == (0, "ProtocolError", "")
    assert "the tensor table of worker 1 differs" in failure.message

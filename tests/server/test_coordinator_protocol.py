"""The server's conversation with the coordinator: messages in, events and answers out."""

from __future__ import annotations

import pytest

from gradsum.errors import Refused, Unreachable
from gradsum.proto import control, plans
from gradsum.proto.limits import PROTOCOL
from gradsum.proto.plans import PlanMessage, ServerInfo
from gradsum.server.protocol.coordinator_protocol import ServerProtocol
from gradsum.server.protocol.events import Adopt, Extend, Reset

HELLO = control.Hello(
    PROTOCOL, "server", "", None, None, "host", 1, 0, "tcp://h:1", "tcp://h:2", b""
)
WELCOME = control.Welcome("c1", 3, 2, 7, b"token", 0.5, 10.0)


def plan(coordinator: str = "c1", number: int = 3, incarnation: int = 7) -> PlanMessage:
    servers = (ServerInfo(0, 5, "", "", 1.0), ServerInfo(number, incarnation, "", "", 1.0))
    return PlanMessage(coordinator, "job", 1, ((0, 8),), servers, 1, 0, (), 0, 0, 0, (), False, ())


def member(once: bool = False, welcome: bool = True) -> ServerProtocol:
    found = ServerProtocol(HELLO, "h:9", 30.0, once, 0.0)
    assert found.outbox == [HELLO]
    found.outbox.clear()
    if welcome:
        found.receive(WELCOME, 0, 0, 0.0)
    return found


def beat(found: ServerProtocol, now: float) -> list[object]:
    found.outbox.clear()
    found.tick(now, 0, 0, b"", {})
    return list(found.outbox)


def test_hello_is_repeated_until_welcome_and_then_beats_carry_the_token() -> None:
    found = member(welcome=False)
    assert beat(found, 0.5) == []
    assert beat(found, 1.0) == [HELLO]
    found.receive(WELCOME, 0, 0, 1.5)
    (sent,) = beat(found, 2.0)
    assert isinstance(sent, control.Heartbeat)
    assert sent.token == b"token"


def outlast_coordinator(found: ServerProtocol) -> None:
    for second in range(1, 13):
        beat(found, float(second))
    assert found.welcome is None
    found.events.clear()
    found.outbox.clear()


def test_a_server_that_has_dropped_its_job_does_not_take_its_old_place() -> None:
    found = member()
    found.receive(plan(), 0, 0, 0.0)
    outlast_coordinator(found)
    for message in WELCOME, plan(), control.TableMessage(0, ()):
        found.receive(message, 0, 0, 13.0)
    assert not found.outbox and not found.events
    assert beat(found, 20.0) == [HELLO._replace(restart=1)]
    found.outbox.clear()
    found.receive(WELCOME._replace(incarnation=9, token=b"new"), 0, 0, 20.0)
    found.receive(WELCOME, 0, 0, 20.0)  # a late repetition
    found.receive(plan(incarnation=9), 0, 0, 20.0)
    assert found.outbox == [plans.PlanAck(1)] and found.hello.token == b"new"


def test_a_server_that_has_dropped_its_job_after_a_refusal_does_not_take_its_old_place() -> None:
    found = member()
    found.receive(plan(), 0, 0, 0.0)
    found.receive(control.Refusal("say hello", "", "c2"), 0, 0, 5.0)
    assert found.events[-1] == Reset()
    found.events.clear()
    found.outbox.clear()
    for message in WELCOME, plan():
        found.receive(message, 0, 0, 6.0)
    assert not found.outbox and not found.events
    assert beat(found, 20.0) == [HELLO._replace(restart=1)]


def test_r3_a_server_keeps_running_values_until_another_coordinator_answers() -> None:
    found = member()
    found.receive(plan(), 0, 0, 0.0)
    found.keeps_job = True
    for second in range(1, 1000):
        assert [type(sent) for sent in beat(found, float(second))] == [control.Heartbeat]
    assert found.has_job and Reset() not in found.events
    assert sum("keeping the job's running values" in note for note in found.notes) == 1
    found.receive(control.Refusal("say hello", "", "c2"), 0, 0, 1000.0)
    assert not found.has_job and found.events[-1] == Reset()


def test_a_server_that_had_no_job_may_take_its_old_place() -> None:
    found = member()
    outlast_coordinator(found)
    found.receive(WELCOME, 0, 0, 13.0)
    assert found.welcome == WELCOME and not found.outbox


def test_i4_a_plan_is_served_only_if_it_names_this_incarnation() -> None:
    found = member()
    found.receive(plan(incarnation=6), 0, 0, 1.0)
    assert not found.events
    assert not found.outbox
    found.receive(plan(), 0, 0, 1.0)
    (event,) = found.events
    assert isinstance(event, Adopt)
    assert event.index == 1
    assert found.outbox == [plans.PlanAck(1)]


def test_a_relay_forgets_the_servers_while_no_plan_names_it() -> None:
    """They do not talk to it then, which must not look like a broken link when it is back."""
    found = ServerProtocol(HELLO._replace(role="relay"), "h:9", 30.0, False, 0.0)
    found.receive(WELCOME, 0, 0, 0.0)
    found.receive(plan(incarnation=6), 0, 0, 1.0)
    assert found.events == [Reset()]


def test_e9_plans_of_another_coordinator_are_not_taken() -> None:
    found = member()
    found.receive(plan(coordinator="c2"), 0, 0, 1.0)
    assert not found.events


def test_a_table_is_passed_on_and_a_lag_is_fetched() -> None:
    found = member()
    found.receive(control.TableMessage(4, ()), 0, 4, 1.0)
    assert found.events == [Extend(4, ())]
    found.outbox.clear()
    found.receive(control.HeartbeatReply(1, 9, 0, ()), 1, 4, 1.0)
    found.receive(control.HeartbeatReply(1, 9, 0, ()), 1, 4, 1.1)
    assert found.outbox == [plans.FetchPlan(4)]
    found.receive(control.HeartbeatReply(1, 9, 0, ()), 1, 4, 1.3)
    assert found.outbox == [plans.FetchPlan(4)] * 2


def test_the_end_of_a_job_drops_its_state() -> None:
    found = member()
    found.receive(control.JobEnd("job", True), 1, 4, 1.0)
    assert found.events == [Reset()]
    assert found.over == control.JobEnd("job", True)


def test_a_refused_server_ends_and_a_forgotten_one_says_hello_again() -> None:
    with pytest.raises(Refused, match="no room"):
        member(welcome=False).receive(control.Refusal("no room", "go"), 0, 0, 1.0)
    found = member()
    found.receive(control.Refusal("unknown member", ""), 0, 0, 1.0)
    assert found.events == [Reset()]
    assert beat(found, 2.0) == [HELLO]


def test_a_server_that_was_held_up_at_its_start_listens_before_it_gives_up() -> None:
    found = member(welcome=False)
    assert beat(found, 600.0) == [HELLO]
    found.receive(WELCOME, 0, 0, 600.1)
    assert len(beat(found, 601.0)) == 1


def test_silence_ends_a_server_of_one_job_and_makes_a_standing_one_wait() -> None:
    found = member(welcome=False)
    beat(found, 30.0)
    with pytest.raises(Unreachable, match="h:9 does not answer"):
        beat(found, 31.0)
    found = member(once=True)
    beat(found, 9.0)
    with pytest.raises(Unreachable, match="silent for 11.0 s"):
        beat(found, 11.0)
    found = member()
    beat(found, 9.0)
    beat(found, 11.0)
    assert found.events == [Reset()]
    assert beat(found, 1e6) == [HELLO]


def test_a_server_that_was_stopped_itself_does_not_blame_the_coordinator() -> None:
    found = member(once=True)
    (sent,) = beat(found, 1000.0)
    assert isinstance(sent, control.Heartbeat)
    found.receive(control.HeartbeatReply(0, 0, 0, ()), 0, 0, 1000.1)
    beat(found, 1001.0)
    assert not found.events


def test_a_server_that_is_asked_for_its_hello_twice_lives_on() -> None:
    found = member()
    for _ in range(2):  # each of its heartbeats has asked for an answer
        found.receive(control.Refusal("say hello", "", "c1"), 0, 0, 1.0)
    assert beat(found, 2.0) == [HELLO]


def test_a_job_whose_workers_are_heard_goes_on_without_the_coordinator() -> None:
    found = member(once=True)
    for second in range(1, 40):
        found.record_activity(float(second))
        beat(found, float(second))
    assert not found.events
    (_, note) = found.notes
    assert "silent for 11.0 s; the job continues without it" in note
    found.receive(control.HeartbeatReply(1, 0, 0, ()), 1, 0, 40.0)
    assert "answers again" in found.notes[-1]
    found.record_activity(40.0)
    beat(found, 50.0)
    with pytest.raises(Unreachable, match="silent for 11.0 s"):
        beat(found, 51.0)


def test_e9_another_coordinator_is_passed_over_while_ours_lives() -> None:
    found = member()
    stranger = control.Refusal("say hello", "", "c2")
    found.receive(stranger, 0, 0, 1.0)
    found.receive(stranger, 0, 0, 2.0)
    assert not found.events
    assert found.notes[1:] == [
        "another coordinator (c2) answers at h:9 and is ignored while coordinator c1 is alive"
    ]
    found.receive(stranger, 0, 0, 2.5)
    assert found.events == [Reset()]
    assert beat(found, 3.0) == [HELLO]


def test_the_plan_of_another_job_ends_the_last_one_whose_end_was_missed() -> None:
    found = member()
    found.receive(plan(), 0, 0, 1.0)
    found.receive(plan()._replace(epoch=2), 1, 0, 1.0)
    assert [type(event) for event in found.events] == [Adopt, Adopt]
    found.events.clear()
    found.receive(plan()._replace(epoch=3, members=((0, 9),)), 1, 0, 1.0)
    assert [type(event) for event in found.events] == [Reset, Adopt]


def test_a_server_that_missed_its_new_index_reads_it_from_the_plan() -> None:
    found = member()
    found.receive(plan(number=4), 0, 0, 1.0)
    assert isinstance(found.events[0], Adopt)
    assert found.outbox == [plans.PlanAck(1)]
    assert found.welcome is not None and found.welcome.rank == 4


def draining() -> ServerProtocol:
    found = member()
    found.receive(plan(), 0, 0, 1.0)
    found.drain(1.0, 20.0)
    return found


def test_a_draining_server_says_so_at_once_and_serves_until_it_is_released() -> None:
    found = draining()
    (sent,) = beat(found, 1.0)
    assert (sent.info, sent.report) == ({}, control.MemberReport(drains=True))
    assert not found.is_drain_over(1.0)
    found.receive(control.Left(1), 1, 0, 1.5)
    assert found.is_drain_over(1.5)


def test_a_drain_ends_with_its_timeout_its_job_or_its_coordinator() -> None:
    found = draining()
    found.drain(15.0, 20.0)  # systemd and a parent process both send SIGTERM
    found.receive(control.HeartbeatReply(1, 0, 0, ()), 1, 0, 20.5)
    assert [found.is_drain_over(now) for now in (20.9, 21.0)] == [False, True]
    assert draining().is_drain_over(10.0)
    found = draining()
    found.receive(control.JobEnd("job", False), 1, 0, 1.5)
    assert found.is_drain_over(1.5)
    idle = member()
    idle.drain(1.0, 20.0)
    assert idle.is_drain_over(1.0)


@pytest.mark.parametrize("handed_over", [False, True])
def test_a_released_server_logs_whether_it_has_handed_over(handed_over: bool) -> None:
    found = draining()
    if handed_over:
        found.receive(plan(incarnation=0), 1, 0, 1.2)
    found.receive(control.Left(1), 1, 0, 1.5)
    assert found.notes[-1].startswith("not drained") != handed_over


@pytest.mark.parametrize(
    ("case", "harm"),
    [
        ("recovers", ""),
        ("handed over", ""),
        ("ended", ""),
        ("alone", "no other server"),
        ("released", "no other server"),
        ("running value", "running values"),
        ("silent", "without the coordinator"),
        ("halted", ""),
    ],
)
def test_a_server_knows_whether_its_exit_harms_the_job(case: str, harm: str) -> None:
    found = draining()
    first = plan(incarnation=0) if case == "handed over" else plan()
    others = () if case == "alone" else (first.servers[0]._replace(number=9, incarnation=999),)
    mine = [info for info in first.servers if info.incarnation == found.welcome.incarnation]
    found.receive(first._replace(servers=(*mine, *others)), 0, 0, 1.0)
    found.keeps_job = case == "running value"
    if case in ("released", "handed over"):
        found.receive(control.Left(1), 1, 0, 1.0)
    if case == "ended":
        found.receive(control.JobEnd("job", False), 1, 0, 1.0)
    if case == "silent":
        found.record_sums(1, 999.0)
    said = found.describe_harm(1000.0 if case in ("silent", "halted") else 1.0)
    assert harm in said
    assert bool(said) == bool(harm)


@pytest.mark.parametrize(("has_exited", "limit"), [(False, 90), (True, 10)])
def test_a_job_is_kept_through_an_outage_for_which_its_coordinator_waits(has_exited, limit):
    found = member()
    found.receive(plan(), 0, 0, 0.0)
    found.receive(control.HeartbeatReply(1, 0, 0, (), 90.0), 1, 0, 0.0)
    found.has_exited = has_exited
    for second in range(1, 100):
        beat(found, float(second))
        assert found.has_job == (second <= limit)


@pytest.mark.parametrize(("key_error", "limit"), [(None, 300), (("wrong keys", "copy them"), 30)])
def test_a_spare_waits_for_a_job_that_has_not_started(key_error, limit):
    found = ServerProtocol(HELLO, "h:9", 30.0, False, 0.0, start=300.0)
    found.key_error = key_error
    assert all(beat(found, float(second)) == [HELLO] for second in range(1, limit))
    assert ["up to 300 s (start_timeout)" in note for note in found.notes] == [True] * (limit > 30)
    with pytest.raises(Unreachable, match=f"does not answer \\({limit} s\\)"):
        beat(found, float(limit))

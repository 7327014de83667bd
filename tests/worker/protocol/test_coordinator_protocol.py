"""The worker's conversation with the coordinator while that is away, or another one answers."""

from __future__ import annotations

from typing import Any

import pytest

from gradsum.errors import GradsumError, PeerLost, Unreachable
from gradsum.proto import control, plans
from gradsum.proto.limits import PROTOCOL
from gradsum.worker.protocol.coordinator_protocol import WorkerProtocol
from gradsum.worker.protocol.handle import Future

HELLO = control.Hello(PROTOCOL, "worker", "job", 0, 2, "host", 1, 0, "", "", b"")
WELCOME = control.Welcome("c1", 0, 2, 7, b"token", 0.5, 10.0)
PLAN = plans.PlanMessage("c1", "job", 1, ((0, 7),), (), 1, 0, (), 0, 0, 0, (), False, ())


def member(plan: bool = True) -> WorkerProtocol:
    """A member that has heard of its coordinator last at 0 s."""
    found = WorkerProtocol(HELLO, "h:9", 30.0, suspect=2.0, request_timeout=60.0)
    found.start(0.0)
    for message in (WELCOME, PLAN) if plan else (WELCOME,):
        found.receive(message, 0, 0, 0.0)
    found.events.clear()
    return found


def pass_time(found: WorkerProtocol, start: float, end: float) -> list[Any]:
    """Ticks every half second; what was to be sent."""
    sent: list[Any] = []
    for half in range(int(2 * start) + 1, int(2 * end) + 1):
        found.outbox.clear()
        found.tick(half / 2, 0, 0, b"", 0.0, {})
        sent += found.outbox
    return sent


def texts(found: WorkerProtocol) -> list[str]:
    return found.notes


def test_a_silent_coordinator_is_logged_without_an_error() -> None:
    found = member()
    pass_time(found, 0.0, 500.0)
    (text,) = texts(found)
    assert "h:9 has been silent for 2.5 s; training goes on" in text
    assert "the same command" in text
    assert not found.ended
    found.receive(control.HeartbeatReply(1, 0, 0, ()), 0, 0, 500.5)
    assert "answers again, after 500.5 s" in texts(found)[-1]
    pass_time(found, 500.5, 505.0)
    assert len(texts(found)) == 3, "the next silence is news"


def test_a_request_is_repeated_and_ends_after_its_time() -> None:
    found, future = member(), Future("barrier")
    pass_time(found, 0.0, 30.0)
    found.ask(control.Gather(0, "barrier", 1, b""), future, 30.0)
    sent = pass_time(found, 30.0, 89.0)
    assert sum(isinstance(message, control.Gather) for message in sent) == 10
    assert not future.done()
    pass_time(found, 89.0, 91.0)
    with pytest.raises(Unreachable, match="h:9 has been silent for 90"):
        future.wait(0.0)
    assert not found.ended, "the job goes on"


@pytest.mark.parametrize(("heard", "since", "ends"), [(0, 0, True), (0, 20, False), (9, 0, False)])
def test_stalled_training_fails_only_if_the_coordinator_is_silent_too(
    heard: int, since: int, ends: bool
) -> None:
    found = member()
    found.receive(control.HeartbeatReply(1, 0, 0, ()), 0, 0, float(heard))
    found.check_stall(float(since), 61.0)
    assert found.ended is ends


def test_without_a_plan_nothing_can_go_on() -> None:
    found = member(plan=False)
    found.has_exited = True
    pass_time(found, 0.0, 59.0)
    assert not found.ended
    pass_time(found, 59.0, 61.0)
    assert isinstance(found.events[-1], Unreachable)


@pytest.mark.parametrize(
    "message",
    [
        control.Refusal("say hello", "", "c2"),
        WELCOME._replace(coordinator="c2"),
        PLAN._replace(coordinator="c2", epoch=9),
    ],
    ids=["refusal", "welcome", "plan"],
)
def test_e9_another_coordinator_is_ignored_beside_ours_and_refused_as_a_replacement(
    message: Any,
) -> None:
    found = member()
    for _ in range(2):
        found.receive(message, 0, 0, 1.5)
    assert texts(found) == [
        "another coordinator (c2) answers at h:9 and is ignored while coordinator c1 is alive"
    ]
    assert (found.ended, found.epoch) == (False, 1)
    found.receive(message, 0, 0, 2.5)
    (failure,) = [item for item in found.events if isinstance(item, GradsumError)]
    assert isinstance(failure, PeerLost)
    assert "another coordinator (c2) answers at h:9" in failure.message


def test_nothing_is_heard_of_a_job_whose_welcome_was_lost() -> None:
    found = WorkerProtocol(HELLO, "h:9", 30.0)
    found.start(0.0)
    found.outbox.clear()
    found.receive(control.TableMessage(0, ()), 0, 0, 1.0)
    found.receive(PLAN, 0, 0, 1.0)
    assert not found.events
    found.tick(2.0, 0, 0, b"", 0.0, {})
    assert found.outbox == [HELLO]
    found.receive(WELCOME, 0, 0, 2.0)
    found.receive(PLAN, 0, 0, 2.0)
    assert [type(item) for item in found.events] == [plans.PlanMessage]


def test_e1_the_next_fence_does_not_release_a_rank_that_missed_a_go() -> None:
    """It stands at the fence before, and would go on there without knowing who has come."""
    found = member()
    found.outbox.clear()
    found.receive(plans.Fence(8, 2, 30), 0, 7, 1.0)
    assert not found.events
    assert found.outbox == [plans.FetchPlan(0)]
    found.receive(PLAN._replace(epoch=2, fence=7), 0, 7, 1.1)
    found.receive(plans.Fence(8, 2, 30), 0, 7, 1.2)
    assert [type(item) for item in found.events] == [plans.PlanMessage, plans.Fence]


def test_the_report_of_a_first_window_is_repeated_until_all_are_merged() -> None:
    found = member()
    report = control.WindowReport("opt0", {0: 1}, (0,))
    found.report(report, 0.0)
    assert pass_time(found, 0.0, 11.0).count(report) == 2
    found.receive(control.Firings("opt0", {0: 1}), 0, 0, 11.0)
    assert report not in pass_time(found, 11.0, 30.0)


def test_a_leaver_that_is_not_known_any_more_is_gone() -> None:
    found = member()
    found.leave(1.0)
    found.receive(control.Refusal("say hello", "", "c1"), 0, 0, 1.5)
    assert found.gone
    assert not found.ended


def test_a_paused_process_does_not_report_a_silent_coordinator() -> None:
    found = member()
    pass_time(found, 0.0, 1.0)
    found.tick(5.0, 0, 0, b"", 0.0, {})
    assert not texts(found)
    found.tick(5.5, 0, 0, b"", 0.0, {})
    assert len(texts(found)) == 1


def test_a_plan_request_is_retried_until_the_plan_arrives():
    found = member()
    found.fetch(0, 0.0)
    assert pass_time(found, 0.0, 2.0).count(plans.FetchPlan(0)) == 2
    found.receive(PLAN, 0, 0, 2.0)
    assert plans.FetchPlan(0) not in pass_time(found, 2.0, 5.0)


@pytest.mark.parametrize(("suspect", "timeout"), [(0.1, 2.0), (5.0, 5.0)])
def test_e9_a_second_coordinator_is_ignored_for_suspect_and_four_heartbeats(suspect, timeout):
    found = WorkerProtocol(HELLO, "h:9", 30.0, suspect)
    found.receive(WELCOME, 0, 0, 0.0)
    found.receive(PLAN, 0, 0, 0.0)
    for now in (timeout, timeout + 0.1):
        assert not found.ended
        found.receive(control.Refusal("say hello", "", "c2"), 0, 0, now)
    assert found.ended


@pytest.mark.parametrize(
    ("misses_server", "extends_lease", "has_exited", "limit"),
    [
        (False, False, False, 900),
        (False, False, True, 60),
        (True, False, False, 60),
        (True, True, False, 900),
    ],
)
def test_a_stalled_worker_waits_for_the_coordinator_as_long_as_the_job_waits_for_it(
    misses_server, extends_lease, has_exited, limit
):
    found = WorkerProtocol(HELLO, "h:9", 30.0, is_drop_in=True)
    found.misses_server = misses_server
    found.extends_lease = extends_lease
    for message in WELCOME, PLAN, control.HeartbeatReply(1, 0, 0, (), 900.0):
        found.receive(message, 0, 0, 0.0)
    found.has_exited = has_exited
    found.check_stall(0.0, limit - 1.0)
    assert not found.ended
    found.check_stall(0.0, limit + 1.0)
    error = found.events[-1]
    assert isinstance(error, Unreachable) and ("it has exited" in error.message) == has_exited
    assert "gradsum run" in error.hint and "gradsum coordinator" not in error.hint


@pytest.mark.parametrize(("outlasts", "limit"), [(True, 900), (False, 60)])
def test_a_request_outlasts_an_outage_unless_its_timeout_was_set(outlasts, limit):
    found = WorkerProtocol(HELLO, "h:9", 30.0, outlasts_outages=outlasts)
    for message in WELCOME, PLAN, control.HeartbeatReply(1, 0, 0, (), 900.0):
        found.receive(message, 0, 0, 0.0)
    future = Future("barrier")
    found.ask(control.Gather(0, "barrier", 1, b""), future, 0.0)
    pass_time(found, 0.0, limit)
    assert not future.done()
    pass_time(found, limit, limit + 1)
    assert future.done()


@pytest.mark.parametrize("coordinator", ["c1", "c2"])
def test_a_worker_without_a_plan_registers_again(coordinator):
    found = member(plan=False)
    pass_time(found, 0.0, 200.0)
    found.outbox.clear()
    for _ in range(3):  # one for each queued heartbeat
        found.receive(control.Refusal("say hello", "", coordinator), 0, 0, 200.0)
    assert found.outbox == [HELLO]
    assert HELLO in pass_time(found, 200.0, 250.0)
    welcome = WELCOME._replace(coordinator=coordinator, incarnation=8, token=b"new")
    found.receive(welcome, 0, 0, 250.0)
    assert found.welcome == welcome
    assert not found.ended


def test_the_errors_of_a_worker_whose_key_is_refused_name_the_key():
    found, refusal = member(), ("it does not accept the key k", "allow it")
    assert [found.record_key_error(refusal) for _ in range(2)] == [True, False]
    timeout = found.describe_timeout(70.0)
    found.record_key_error(None)
    found.receive(control.Refusal("say hello", "", "c1"), 0, 0, 70.0)
    for error in timeout, found.events[-1]:
        assert refusal[0] in error.message
        assert refusal[1] in error.hint


def list_times(found: WorkerProtocol, kind: type, start: int, end: int) -> list[int]:
    """Return the seconds in which a kind of message is sent."""
    return [
        second + 1
        for second in range(start, end)
        if any(isinstance(each, kind) for each in pass_time(found, second, second + 1))
    ]


@pytest.mark.parametrize("kind", [control.Joined, plans.FetchPlan])
def test_retries_back_off_until_a_reconnect(kind: type) -> None:
    found = member()
    found.ask(control.Joined(0), Future("join"), 0.0)
    found.fetch(0, 0.0)
    assert list_times(found, kind, 0, 26) == [1, 2, 4, 8, 16, 24]
    found.receive(WELCOME, 0, 0, 26.0)
    assert list_times(found, kind, 26, 31) == [27, 28, 29, 31]


def test_hello_backs_off_only_while_the_last_one_waits_to_be_read() -> None:
    found = WorkerProtocol(HELLO, "h:9", 30.0)
    found.start(0.0)
    found.is_hello_queued = True
    assert list_times(found, control.Hello, 0, 12) == [1, 2, 4, 8, 12]
    found.is_hello_queued = False
    assert list_times(found, control.Hello, 12, 15) == [13, 14, 15]


def test_a_further_welcome_changes_only_the_interval_of_an_admitted_worker() -> None:
    found = member(plan=False)
    late = WELCOME._replace(late=True, share=0.5)
    for message in late, WELCOME._replace(heartbeat=2.0):
        found.receive(message, 0, 0, 0.0)
    assert found.welcome == late._replace(heartbeat=2.0)
    assert list_times(found, control.Heartbeat, 0, 6) == [1, 3, 5]

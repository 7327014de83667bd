"""What a coordinator tells launchers that wait for a leader about each other."""

from types import SimpleNamespace

import pytest

from gradsum.errors import ProtocolError
from gradsum.proto.control import CONTROL, EndingReport
from gradsum.scheduler.coordinator import endings
from gradsum.scheduler.coordinator.endings import Endings


def report(launcher, stage, job="job", run="", has_joined=True, **fields):
    return EndingReport(launcher, f"host-{launcher}", job, run, stage, has_joined, **fields)


@pytest.fixture
def board():
    return Endings(lease=10.0)


def test_a_leader_works_until_it_has_been_silent_for_a_lease(board):
    board.answer(report("a", "working", has_checkpoint=True), 0.0)
    early = board.answer(report("b", "waiting"), 10.0)
    assert (early.working, early.has_checkpoint, early.age) == (("host-a",), True, 10.0)
    late = board.answer(report("b", "waiting"), 10.5)
    assert (late.working, late.has_checkpoint, late.outcome) == ((), False, None)


def test_the_outcome_waits_for_a_launcher_that_was_silent(board):
    board.answer(report("b", "waiting"), 0.0)
    board.answer(report("c", "waiting"), 50.0)
    assert board.answer(report("a", "finished"), 50.0).untold == 1
    assert board.answer(report("b", "waiting"), 99.0).outcome == report("a", "finished")


@pytest.mark.parametrize("other", [{"job": "another"}, {"run": "2"}])
def test_another_job_or_run_shares_nothing(board, other):
    board.answer(report("b", "working", **other), 0.0)
    assert board.answer(report("a", "finished", run="1"), 1.0).untold == 0
    assert board.answer(report("b", "waiting", **other), 2.0).outcome is None


@pytest.mark.parametrize(
    ("coordinator", "members", "is_shared"),
    [("c", (5, 6), False), ("c", (4, 6), True), ("before a failover", (5, 6), True)],
)
def test_launchers_of_one_name_need_a_common_plan(board, coordinator, members, is_shared):
    board.answer(other := report("b", "waiting", coordinator=coordinator, members=members), 0.0)
    board.answer(report("a", "finished", coordinator="c", members=(3, 4)), 1.0)
    assert (board.answer(other, 2.0).outcome is not None) == is_shared


@pytest.mark.parametrize("arrival", [0.0, 2.0])
def test_the_next_run_of_a_command_does_not_inherit_the_outcome(board, arrival):
    events = [(1.0, report("a", "finished")), (3.0, report("a", "finished"))]
    events.append((arrival, report("next", "starting", has_joined=False)))
    for now, message in sorted(events):
        board.answer(message, now)
    assert board.answer(report("next", "working"), 20.0).outcome is None
    assert board.answer(report("next", "waiting"), 30.0).outcome is None


def test_a_launcher_that_came_too_late_for_the_job_gets_its_outcome(board):
    board.answer(report("late", "starting", has_joined=False), 0.0)
    board.answer(report("a", "finished"), 1.0)
    assert board.answer(report("late", "waiting", has_joined=False), 2.0).outcome.launcher == "a"


def test_memory_is_bounded(board, monkeypatch):
    monkeypatch.setattr(endings, "MAX_LAUNCHERS", 3)
    for number in range(10):
        reply = board.answer(report(str(number), "working"), 0.0)
    assert reply.working == ("host-7", "host-8")
    for wrong in report("a" * 2000, "working"), report("a", "working", code=256):
        with pytest.raises(ProtocolError, match="out of range"):
            CONTROL.decode(CONTROL.encode(wrong))


def test_a_launcher_of_the_same_plan_gets_an_outcome_that_precedes_its_first_report(board):
    plan = {"coordinator": "c", "members": (3, 4)}
    board.answer(report("a", "finished", **plan), 0.0)
    assert board.answer(report("b", "working", **plan), 1.0).outcome.launcher == "a"
    later = report("next", "waiting", coordinator="c", members=(5, 6))
    assert board.answer(later, 2.0).outcome is None


@pytest.mark.parametrize("has_reported", [False, True])
def test_a_leader_without_a_launcher_is_told_from_one_that_was_lost(board, has_reported):
    if has_reported:
        board.answer(report("a", "working"), 0.0)
    board.answer(report("b", "working"), 0.0, leader=SimpleNamespace(launcher="a", host="h"))
    outcome = board.answer(report("b", "waiting"), 99.0).outcome
    assert (outcome and outcome.stage) == (None if has_reported else "gone")


def test_the_coordinator_is_needed_until_all_launchers_have_the_outcome(board):
    board.answer(report("b", "waiting"), 0.0)
    board.answer(report("a", "finished"), 1.0)
    assert board.has_followers(2.0) and not board.has_followers(11.0)
    board.answer(report("b", "waiting"), 3.0)
    assert not board.has_followers(3.0)


def test_an_outcome_is_owed_only_between_its_announcement_and_the_next_report(board):
    board.answer(report("b", "waiting"), 0.0)
    assert not board.owes_outcome(0.5, 2.0)
    board.answer(report("a", "finished"), 1.0)
    assert board.owes_outcome(1.5, 2.0) and not board.owes_outcome(2.5, 2.0)
    board.answer(report("b", "waiting"), 1.5)
    assert not board.owes_outcome(1.5, 2.0)

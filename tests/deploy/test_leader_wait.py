"""The decisions of a launcher that waits for the leader, on virtual time."""

from types import SimpleNamespace

import pytest

from gradsum.deploy.launch.leader_wait import LeaderWait, Verdict, Workers
from gradsum.errors import Unreachable
from gradsum.proto.control import Ending, EndingReport
from gradsum.scheduler.coordinator.endings import Endings
from gradsum.settings.table import Settings

SETTINGS = Settings()


class Follower:
    """A launcher whose workers have exited with 0."""

    def __init__(self, *, has_joined=True, leader=None):
        self.board = Endings(SETTINGS.lease)
        self.notes = []
        self.now = 0
        self.wait = LeaderWait(EndingReport("b", "b", "job", ""), SETTINGS, self.notes.append, 60)
        self.wait.observe(Workers(has_joined, False, has_joined, False))
        self.board.answer(self.wait.report, 0, leader=leader)
        self.wait.begin_wait(0)

    def run(self, seconds, other=None, *, may_go_alone=True):
        """Return the first verdict but WAIT, while another launcher reports the stage ``other``."""
        for _ in range(seconds):
            self.now += 1
            if other is not None:
                self.board.answer(EndingReport("a", "a", "job", "", other, True), self.now)
            self.wait.receive(self.board.answer(self.wait.report, self.now), self.now)
            verdict = self.wait.decide(self.now, may_restart=True, may_go_alone=may_go_alone)
            if verdict is not Verdict.WAIT:
                break
        return verdict


def test_no_deadline_ends_the_wait_for_a_leader_that_uploads_for_hours():
    follower = Follower()
    assert follower.run(3 * 3600, "working") is Verdict.WAIT
    assert "for the command on a" in follower.notes[-1]
    assert follower.wait.has_followers(follower.now, 0)
    assert follower.run(1, "finished") is Verdict.END
    assert follower.wait.outcome.stage == "finished"


def test_a_leader_that_falls_silent_is_no_success():
    follower = Follower(leader=SimpleNamespace(launcher="a", host="a"))
    follower.run(5, "working")
    assert follower.run(100) is Verdict.END
    assert follower.wait.outcome.stage == "unsaved"


@pytest.mark.parametrize(("alone", "verdict"), [(True, Verdict.GO_ALONE), (False, Verdict.END)])
@pytest.mark.parametrize("other", [None, "waiting"])
def test_a_leader_without_a_launcher_fails_only_those_who_insist(other, alone, verdict):
    # A coordinator that names no leader leaves only the absence of other launchers as a sign.
    follower = Follower(leader=other and SimpleNamespace(launcher="", host="by hand"))
    assert follower.run(100, other, may_go_alone=alone) is verdict


def test_only_a_launcher_that_came_too_late_does_without_a_coordinator():
    late = Follower(has_joined=False).wait
    assert late.decide(61, may_restart=True, may_go_alone=True) is Verdict.GO_ALONE
    with pytest.raises(Unreachable, match="unknown whether"):
        Follower().wait.decide(61, may_restart=True, may_go_alone=True)


@pytest.mark.parametrize(
    ("outcome", "has_failover", "stays"),
    [(Ending.STOPPED, False, False), (Ending.STOPPED, True, True), (Ending.FINISHED, False, True)],
)
def test_a_stop_is_not_announced_to_a_coordinator_that_has_exited(outcome, has_failover, stays):
    report = EndingReport("b", "b", "job", "")
    wait = LeaderWait(report, SETTINGS, print, 60, has_failover=has_failover)
    wait.announce(outcome)
    assert not wait.has_spread_outcome(SETTINGS.heartbeat, 0, is_host=False)
    assert wait.has_spread_outcome(SETTINGS.lease / 2, 0, is_host=False) != stays


def test_a_launcher_waits_for_a_coordinator_that_may_be_cut_off():
    wait = Follower().wait
    wait.outage_limit = 1800
    assert wait.decide(1799, may_restart=True) is Verdict.WAIT
    with pytest.raises(Unreachable, match="for 1800 s"):
        wait.decide(1801, may_restart=True)
    with pytest.raises(Unreachable, match="for 60 s"):
        wait.decide(61, may_restart=True, has_exited=True)


def test_the_first_launcher_to_return_from_a_cut_does_not_take_the_leader_for_lost():
    follower = Follower()
    follower.run(20, "working")
    follower.now += 30
    assert follower.run(8) is Verdict.WAIT
    assert follower.run(1, "finished") is Verdict.END
    assert follower.wait.outcome.stage == "finished"

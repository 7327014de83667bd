"""Members whose Python is silent while their process lives: they are waited for, and others not."""

from __future__ import annotations

from typing import Any

import pytest

from gradsum.proto.control import (
    Failed,
    Heartbeat,
    HeartbeatReply,
    Leave,
    MemberReport,
    Pulse,
    Refusal,
)
from gradsum.proto.plans import FetchPlan, PlanAck, PlanMessage
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.members.events import Action, Event, Received, Send

from .driver import hello
from .journal_driver import JournalDriver

OTHERS = (b"w0", b"s0", b"s1")
DROPPED = hello("server", 1, pulse=b"pulse of s1", restart=1)


class PulseDriver(JournalDriver):
    """Members w0, w1, s0 and s1 with pulses; those in ``living`` answer at once."""

    def __init__(self, **config: Any) -> None:
        super().__init__(workers=2, servers=2, **config)
        self.living = {b"pulse of " + peer for peer in (*self.worker_peers, *self.server_peers)}

    def gather_members(self, launcher: str = "") -> None:
        for index, peer in enumerate(self.server_peers):
            self.send(peer, hello("server", index, pulse=b"pulse of " + peer))
        for rank, peer in enumerate(self.worker_peers):
            self.send(peer, hello("worker", rank, pulse=b"pulse of " + peer))

    def step(self, event: Event) -> list[Action]:
        actions = super().step(event)
        for action in actions:
            if isinstance(action, Send) and action.peer in self.living:
                super().step(Received(action.peer, action.message))
        return actions

    def wait_for(self, seconds: float, beat: tuple[bytes, ...] = OTHERS) -> None:
        self.wait(seconds, beat=beat)
        assert self.core.phase is JobPhase.RUNNING, self.logs("warning")

    def end(self) -> str:
        """Why the job has failed."""
        return self.last(b"w0", Failed).message


@pytest.fixture
def driver() -> PulseDriver:
    found = PulseDriver()
    found.start()
    return found


def test_a_member_busy_for_minutes_is_awaited_and_logged_once(driver: PulseDriver) -> None:
    driver.wait_for(600.0)
    [warning] = driver.logs("warning")
    assert "no heartbeat from worker rank 1 (host:pid 101) for 2." in warning
    assert "its process is alive" in warning and "interpreter lock" in warning
    assert "up to 1800 s (stall_timeout)" in warning
    status = driver.core.status()
    assert [member["busy"] for member in status["members"]] == [False, True]
    driver.beat(b"w1")
    assert any("worker rank 1 (host:pid 101) is back after 600" in t for t in driver.logs("info"))
    assert not driver.core.status()["members"][1]["busy"]


@pytest.mark.parametrize("restarts", [False, True])
def test_e9_a_server_that_has_dropped_the_job_is_not_awaited_as_busy(driver, restarts):
    if restarts:
        driver.restart()
        driver.back(b"s0", b"w0", b"w1")
    for peer in b"again", b"by another address", b"again":  # until its Welcome arrives
        driver.send(peer, DROPPED)
    assert sorted(driver.core.members.servers) == [0, 2]
    assert driver.logs("warning")[0].endswith("it dropped the job when it lost the coordinator")
    assert [number for number, *_ in driver.last(b"s0", PlanMessage).lost] == [1]


def test_e9_a_server_may_use_the_connection_of_its_former_membership(driver):
    driver.send(b"again", DROPPED)
    driver.clear()
    driver.send(b"s1", Heartbeat(driver.tokens[b"again"], 0, 0, 0, b"", 0.0, {}))
    assert driver.got(b"s1", HeartbeatReply) and not driver.got(b"s1", Refusal)


def test_e9_no_message_on_a_former_connection_makes_a_server_drop_the_job_again(driver):
    driver.send(b"again", DROPPED)
    epoch = driver.last(b"s0", PlanMessage).epoch
    for message in PlanAck(epoch), FetchPlan(0):
        driver.send(b"s1", message)
    assert not driver.got(b"s1", Refusal)


def test_e9_a_job_that_a_rank_has_left_ends_well_although_a_server_drops_it(driver):
    driver.send(b"w1", Leave("shutdown"))
    driver.send(b"s1", DROPPED)
    assert driver.tokens[b"s1"] == driver.core.members.servers[2].token
    driver.send(b"w0", Leave("shutdown"))
    assert driver.over() == [False]


def test_another_process_at_the_address_of_a_server_does_not_evict_it(driver):
    driver.send(b"other", hello("server", 1, pulse=b"pulse of another", restart=1))
    assert sorted(driver.core.members.servers) == [0, 1, 2]


def test_a_member_busy_beyond_the_stall_timeout_is_lost_with_cause_and_setting() -> None:
    driver = PulseDriver(stall_timeout=60.0)
    driver.start()
    driver.wait_for(59.5)
    driver.wait(1.0, beat=OTHERS)
    assert "worker rank 1 (host:pid 101) ended: it has been silent for 60 s" in driver.end()
    assert "longer than stall_timeout allows" in driver.end()
    assert "interpreter lock" in driver.end()


def test_a_worker_that_outlives_its_failed_job_is_not_called_busy(driver: PulseDriver) -> None:
    driver.living.remove(b"pulse of w1")
    driver.wait(10.5, beat=OTHERS)
    assert driver.core.phase is JobPhase.FAILED
    driver.wait(4.0, beat=(b"s0", b"s1"))
    assert not [text for text in driver.logs("warning") if "interpreter lock" in text]


def test_a_stopped_member_is_lost_after_the_lease(driver: PulseDriver) -> None:
    driver.living.clear()
    driver.wait_for(9.9)
    driver.wait(0.5, beat=OTHERS)
    assert "no heartbeat for 10." in driver.end()
    assert "lease 10 s" in driver.end()


def test_the_lease_of_a_busy_member_starts_when_it_is_stopped(driver: PulseDriver) -> None:
    driver.wait_for(60.0)
    driver.living.clear()
    driver.wait_for(9.5)
    driver.wait(1.0, beat=OTHERS)
    assert "no heartbeat for 70." in driver.end()


def test_late_pulses_of_a_stopped_process_count_once_and_are_valid(driver: PulseDriver) -> None:
    driver.living.clear()
    driver.wait_for(8.0)
    asked = driver.got(b"pulse of w1", Pulse)
    assert len(asked) > 5 and len(set(asked)) == 1
    driver.beat(b"w1")
    for question in asked:
        driver.send(b"pulse of w1", question)
    assert not driver.core.status()["members"][1]["busy"]
    assert not driver.junk()


def test_forged_and_unrequested_pulses_are_ignored(driver: PulseDriver) -> None:
    driver.send(b"stranger", Pulse(b""))
    assert len(driver.junk()) == 1
    driver.living.clear()
    driver.wait(5.0, beat=OTHERS)
    for _ in range(5):
        driver.wait(1.1, beat=OTHERS)
        driver.send(b"pulse of w1", Pulse(b""))
        driver.send(b"pulse of w1", Pulse(b"a guess"))
        driver.send(b"pulse of w0", driver.last(b"pulse of w1", Pulse))
    assert "no heartbeat for 10." in driver.end()


def test_a_killed_process_is_lost_within_a_second_also_one_that_was_busy(
    driver: PulseDriver,
) -> None:
    driver.wait_for(30.0)
    driver.living.discard(b"pulse of w1")
    driver.close(b"w1")
    driver.wait(1.0, beat=OTHERS)
    assert "its connection closed" in driver.end()


def test_a_connection_that_breaks_while_its_process_is_busy_may_stay_silent(
    driver: PulseDriver,
) -> None:
    """ZeroMQ makes it anew, but only Python can say whose it is."""
    driver.close(b"w1")
    driver.wait_for(60.0)
    driver.send(b"new", Heartbeat(driver.tokens[b"w1"], 0, 1, 0, b"", 0.0, {}))
    driver.close(b"new")
    driver.living.clear()
    driver.wait(2.5, beat=OTHERS)
    assert "its connection closed" in driver.end()


def test_a_paused_coordinator_renews_the_leases_of_busy_members(driver: PulseDriver) -> None:
    for away in (60.0, 4.0):
        driver.wait_for(30.0)
        driver.close(b"w1")
        driver.wait_for(30.0)
        driver.now += away
        pulses, driver.living = driver.living, set()
        driver.wait_for(1.0)  # its I/O thread has just been woken, too
        driver.living = pulses
        driver.wait_for(30.0)


def test_a_busy_member_survives_a_coordinator_restart(driver: PulseDriver) -> None:
    driver.wait_for(30.0)
    driver.restart()
    driver.back(*OTHERS)
    driver.acknowledge()
    driver.wait_for(60.0)
    driver.back(b"w1")
    driver.wait_for(5.0, beat=driver.everybody)
    assert not any(member["busy"] for member in driver.core.status()["members"])


def reports(driver: PulseDriver, seconds: float, silent: float) -> None:
    """Both workers say for some time how long server 1 has been silent."""
    for _ in range(int(2 * seconds)):
        driver.wait(0.5, beat=(b"s0",))
        silent += 0.5
        for peer in driver.worker_peers:
            report = MemberReport(silent={1: silent})
            driver.send(peer, Heartbeat(driver.tokens[peer], 0, 1, 0, b"", 0.0, {}, report))


def test_workers_that_do_not_hear_a_busy_server_have_nobody_evicted(driver: PulseDriver) -> None:
    reports(driver, 30.0, 0.0)
    assert driver.core.phase is JobPhase.RUNNING
    driver.beat(b"s1")
    for _ in range(2):  # the word of it is still on its way to them
        reports(driver, 1.0, 30.0)
        driver.beat(b"s1")
    assert len(driver.core.status()["servers"]) == 2


def test_a_busy_server_may_take_a_plan_late() -> None:
    driver = PulseDriver()
    driver.gather_members()
    driver.send(b"s0", PlanAck(driver.last(b"s0", PlanMessage).epoch))
    driver.wait(60.0, beat=(b"w0", b"w1", b"s0"))
    driver.beat(b"s1", epoch=0)
    driver.wait(5.0, beat=(b"w0", b"w1", b"s0"))
    driver.send(b"s1", PlanAck(driver.last(b"s1", PlanMessage).epoch))
    assert driver.last(b"w0", PlanMessage).members


def test_recurring_pauses_are_logged_again_only_if_they_grow(driver: PulseDriver) -> None:
    for seconds, warnings in ((4.0, 1), (4.0, 1), (4.0, 1), (8.0, 2)):
        driver.wait_for(seconds)
        driver.beat(b"w1")
        assert len(driver.logs("warning")) == warnings

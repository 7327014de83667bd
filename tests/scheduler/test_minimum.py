"""The limits of a job's wait for workers (E12), and what the coordinator says of lost ones."""

import pytest

from gradsum.errors import ConfigError
from gradsum.proto.control import (
    Failed,
    Gather,
    Heartbeat,
    Leave,
    LongestWait,
    MemberReport,
    Waiting,
)
from gradsum.proto.plans import Fence, PlanMessage
from gradsum.scheduler.coordinator.members.job_settings import config_of
from gradsum.settings.table import Settings
from tests.scheduler.driver import CoreDriver, hello

FIRST, SECOND = (b"w0", b"w1"), (b"w2", b"w3")


def start(min_workers=2, **config):
    driver = CoreDriver(workers=4, min_workers=min_workers, **config)
    driver.start()
    beat(driver, *FIRST, *SECOND)
    return driver


def beat(driver, *peers, **fields):
    report = MemberReport(loops=True, **fields)
    for peer in peers:
        driver.send(peer, Heartbeat(driver.tokens[peer], 3, 1, 0, b"", 0.0, {}, report))


def test_e12_the_wait_must_end_before_the_workers_give_up():
    with pytest.raises(ConfigError, match="less than stall_timeout"):
        config_of(Settings(min_workers_wait=1800.0), 2, 1, (2, 0))


def test_e12_workers_that_finish_first_are_not_waited_for():
    driver = start(min_workers=4, min_workers_wait=1.0)
    for peer in SECOND:
        driver.send(peer, Leave("shutdown"))
    driver.wait(3.0)
    assert not driver.got(b"w0", Fence | Failed | Waiting)


@pytest.mark.parametrize(("step", "text"), [(3, "ended"), (0, "not replaced within 2 s")])
def test_e12_a_script_that_cannot_admit_workers_does_not_go_on_below_the_minimum(step, text):
    driver = CoreDriver(min_workers=2, min_workers_wait=2.0)
    driver.start()
    driver.beat(b"w0", step)
    driver.close(b"w1")
    driver.wait(1.0)
    if not step:
        driver.acknowledge()
        driver.wait(3.0)
    assert text in driver.last(b"w0", Failed).message


@pytest.mark.parametrize(("drained", "state"), [(SECOND, "done"), (FIRST, "stopped")])
def test_a_job_is_done_unless_its_last_workers_were_asked_to_leave(drained, state):
    driver = start()
    beat(driver, *drained, leaves=True)
    for peer in SECOND + FIRST:
        driver.send(peer, Leave("shutdown"))
        driver.acknowledge()
    assert any(f"is over: {state}" in line for line in driver.logs())


def test_a_restarted_worker_is_not_told_that_a_healthy_job_is_ending():
    driver = start()
    driver.close(b"w3")
    driver.send(b"again", hello("worker", 3, pid=999))
    assert "the previous process of rank 3" in driver.last(b"again", Waiting).text


@pytest.mark.parametrize(
    ("workers", "servers", "bounds", "text"),
    [
        (2, 1, (3, 0), "--min-workers 3"),
        (2, 1, (0, 4), "--max-workers 4"),
        (2, 1, (1, 1), "--max-workers 1"),
        (2, 0, (0, 0), "--servers 0"),
        (10**9, 1, (0, 0), "--workers 1000000000"),
    ],
)
def test_impossible_counts_name_their_flag(workers, servers, bounds, text):
    with pytest.raises(ConfigError, match=text):
        config_of(Settings(), workers, servers, bounds)


@pytest.mark.parametrize(
    ("signaled", "step", "report", "is_stranded"),
    [
        (True, 4, MemberReport(), True),
        (True, 3, MemberReport(stalled=9.0, waits=LongestWait(9.0, "w", (0, 1))), True),
        (True, 3, MemberReport(), False),  # the others may be on their way to the save
        (False, 4, MemberReport(), False),
    ],
)
def test_e6_a_save_is_released_if_the_others_train_on(signaled, step, report, is_stranded):
    driver = start()
    for peer in FIRST:
        driver.send(peer, Gather(7, "save_checkpoint", 1, b"\xc0"))
    for _ in range(6):
        beat(driver, *FIRST, signaled=signaled)
        for peer in SECOND:
            driver.send(peer, Heartbeat(driver.tokens[peer], step, 1, 0, b"", 0.0, {}, report))
        driver.wait(driver.config.heartbeat, beat=(b"s0",))
    for peer in FIRST:
        assert ("rank 2-3 does not take part" in str(driver.inbox.get(peer))) == is_stranded
    assert not driver.over()


def test_e12_a_job_starts_with_its_minimum_after_the_timeout():
    driver = CoreDriver(workers=3, min_workers=2, start_timeout=1.0)
    driver.send(b"s0", hello("server"))
    driver.send(b"w0", hello(rank=0))
    driver.send(b"w2", hello(rank=2))
    driver.wait(1.5, (b"s0", b"w0", b"w2"))
    assert driver.got(b"s0", PlanMessage)
    assert not driver.got(b"w0", Failed)

"""The limits of a job's wait for workers (E12), and what the coordinator says of lost ones."""

import pytest

from gradsum.errors import ConfigError
from gradsum.proto.control import Failed, Heartbeat, Leave, Waiting
from gradsum.proto.plans import Fence
from gradsum.scheduler.members.job_settings import config_of
from gradsum.settings.table import Settings
from tests.scheduler.driver import CoreDriver, hello

FIRST, SECOND = (b"w0", b"w1"), (b"w2", b"w3")


def start(min_workers=2, **config):
    driver = CoreDriver(workers=4, min_workers=min_workers, **config)
    driver.start()
    beat(driver, *FIRST, *SECOND)
    return driver


def beat(driver, *peers, **info):
    for peer in peers:
        driver.send(peer, Heartbeat(driver.tokens[peer], 3, 1, 0, b"", 0.0, {"loops": True} | info))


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

"""A planned restart and a job that finishes despite a signal are no failure and no interruption."""

import pytest

from gradsum.errors import ProtocolError
from gradsum.proto.control import (
    Failed,
    Heartbeat,
    JobEnd,
    Leave,
    MemberReport,
    Restarting,
    Stopped,
)
from gradsum.scheduler.coordinator.members.admission import require_role
from gradsum.scheduler.coordinator.members.events import JobOver, Stop
from gradsum.scheduler.coordinator.members.preemption import DONE
from tests.scheduler.driver import CoreDriver, hello
from tests.scheduler.service_driver import ServiceDriver

NOTICE = Restarting(1, "host", (7, 100))


@pytest.fixture
def driver():
    driver = CoreDriver()
    driver.start()
    return driver


def list_outcomes(driver):
    return [action.outcome.state for action in driver.actions if isinstance(action, JobOver)]


def list_alarms(driver):
    failures = [line for line in driver.logs("info") if "failed" in line]
    return driver.logs("error") + driver.logs("warning") + failures


@pytest.mark.parametrize("end", ["killed", "leaves", "replaced"])
def test_a_planned_restart_raises_no_alarm(driver, end):
    driver.send(b"launcher", NOTICE)
    assert driver.last(b"launcher", Stopped) == Stopped(1, "job")
    driver.close(b"w0")
    driver.wait(3.0, beat=(b"w1", b"s0"))  # its launcher is slower
    if end == "killed":
        driver.close(b"w1")
    elif end == "leaves":
        driver.send(b"w1", Leave("shutdown"))
    assert not driver.got(b"w1", Failed)
    if end == "replaced":
        driver.step(Stop("SIGTERM"))
    assert list_outcomes(driver) == ["stopped"] and not list_alarms(driver)
    assert driver.last(b"s0", JobEnd) == JobEnd("job", failed=False)


def test_a_worker_that_outlives_a_planned_restart_is_told(driver):
    driver.send(b"launcher", NOTICE)
    driver.close(b"w0")
    driver.wait(7.0, beat=(b"w1", b"s0"))
    assert "restarts the workers" in driver.last(b"w1", Failed).hint


def test_workers_may_be_restarted_before_their_job_has_begun():
    driver = CoreDriver()
    driver.send(b"w0", hello("worker", 0))
    driver.send(b"launcher", NOTICE)
    driver.close(b"w0")
    driver.wait(2.0)
    assert not list_alarms(driver)


@pytest.mark.parametrize("case", ["died before", "other job", "next job"])
def test_a_real_failure_stays_an_error(driver, case):
    if case == "died before":
        driver.close(b"w1")
    driver.send(b"launcher", NOTICE._replace(host="other") if case == "other job" else NOTICE)
    if case == "next job":
        for peer in driver.worker_peers:
            driver.send(peer, Leave("shutdown"))
        driver.start()
    if case != "died before":
        driver.close(b"w1")
    driver.wait(2.0, beat=(b"w0", b"s0"))
    assert "job 'job' failed: worker rank 1" in driver.logs("error")[0]
    assert driver.last(b"w0", Failed).kind == "PeerLost"


def test_a_service_finds_the_job_by_its_workers():
    service = ServiceDriver()
    for number, job in enumerate("ab"):
        service.server(number)
        service.run(job)
    for pid, job in (100 * ord("b"), "b"), (1, ""):
        service.send(b"launcher", Restarting(1, "host", (pid,)))
        assert service.last(b"launcher", Stopped).job == job
    with pytest.raises(ProtocolError, match="requires the worker key"):
        require_role("server", NOTICE)


@pytest.mark.parametrize("field", ["signaled", "leaves"])
@pytest.mark.parametrize(("finished", "state"), [((0, 1), "done"), ((0,), "stopped")])
def test_a_signaled_job_is_done_if_all_its_workers_have_finished(field, finished, state):
    driver = CoreDriver(min_workers=2)
    driver.start()
    for rank, peer in enumerate(driver.worker_peers):
        info, report = {DONE: rank in finished}, MemberReport(**{field: True})
        driver.send(peer, Heartbeat(driver.tokens[peer], 3, 1, 0, b"", 0.0, info, report))
    for peer in driver.worker_peers:
        driver.send(peer, Leave("shutdown"))
    assert list_outcomes(driver) == [state]

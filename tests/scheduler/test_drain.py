"""A draining server hands over its slices at a fence, and is not evicted."""

from __future__ import annotations

from pathlib import Path

import pytest

from gradsum.errors import ConfigError
from gradsum.proto.control import (
    Failed,
    Heartbeat,
    Leave,
    Left,
    MemberReport,
    Refusal,
    StopJob,
    Welcome,
)
from gradsum.proto.plans import Fence, Go, PlanAck, PlanMessage, Replan
from gradsum.scheduler.coordinator.jobs.hosted_job import require_no_hosted_job

from .driver import CoreDriver, hello, spec
from .service_driver import ServiceDriver


def started(servers: int = 2) -> CoreDriver:
    driver = CoreDriver(2, servers)
    driver.start()
    driver.register(b"w0", 1, spec("a", 1000))
    return driver


def drain(driver: CoreDriver, peer: bytes) -> None:
    driver.send(
        peer, Heartbeat(driver.tokens[peer], 0, 1, 0, b"", 0.0, {}, MemberReport(drains=True))
    )


def tick(driver: CoreDriver) -> None:
    driver.wait(driver.config.tick)


def shares(plan: PlanMessage) -> dict[int, float]:
    return {info.number: info.weight for info in plan.servers if info.incarnation}


def test_it_is_released_when_all_workers_use_a_plan_without_it() -> None:
    driver = started()
    drain(driver, b"s0")
    tick(driver)
    assert not driver.got(b"s0", Left)
    plan = driver.pass_fence(0)
    assert (shares(plan), plan.lost) == ({1: 1.0}, ())
    driver.beat(b"w0", epoch=plan.epoch)
    tick(driver)
    assert not driver.got(b"s0", Left), "rank 1 may still be connected to it"
    driver.beat(b"w1", epoch=plan.epoch)
    tick(driver)
    assert driver.got(b"s0", Left)
    assert driver.core.status()["evicted"]["server"] == 0
    assert not driver.logs("warning")
    assert len(driver.got(b"w0", Fence)) == 1


@pytest.mark.parametrize("killed", [False, True])
def test_its_exit_after_the_fence_is_no_loss(killed: bool) -> None:
    driver = started()
    drain(driver, b"s0")
    driver.pass_fence(0)
    driver.send(b"w0", Leave("shutdown"))  # from now on a lost server would fail the job
    driver.clear()
    if killed:
        driver.close(b"s0")
        driver.wait(5.0, beat=(b"w1", b"s1"))
    else:
        driver.send(b"s0", Leave("shutdown"))
    assert list(driver.core.members.servers) == [1]
    assert driver.core.status()["evicted"]["server"] == 0
    assert not driver.got(b"w1", Failed)


def test_a_later_fence_gives_it_nothing() -> None:
    driver = started()
    drain(driver, b"s0")
    driver.pass_fence(0)
    driver.beat(b"s0")  # as after a restart of the coordinator, which forgets the request
    driver.send(b"admin", Replan(1, 1 << 17, 0))
    assert shares(driver.pass_fence(1)) == {1: 1.0}


def test_leaving_before_the_fence_is_a_loss() -> None:
    driver = started()
    drain(driver, b"s0")
    driver.send(b"s0", Leave("shutdown"))
    assert [index for index, *_ in driver.last(b"s1", PlanMessage).lost] == [0]
    assert driver.core.status()["evicted"]["server"] == 1


@pytest.mark.parametrize("servers", [1, 2])
def test_it_does_not_wait_if_no_server_stays(servers: int) -> None:
    driver = started(servers)
    for peer in driver.server_peers:
        drain(driver, peer)
    tick(driver)
    assert driver.got(b"s0", Left)
    assert "no other server can take its slices" in driver.logs("warning")[0]


def test_a_fence_keeps_all_servers_if_all_are_draining_by_then() -> None:
    driver = started()
    drain(driver, b"s0")
    drain(driver, b"s1")
    assert shares(driver.pass_fence(0)).keys() == {0, 1}


def test_no_fence_is_opened_in_a_job_that_is_ending() -> None:
    driver = started()
    driver.send(b"w0", Leave("shutdown"))
    drain(driver, b"s0")
    tick(driver)
    assert not any(driver.got(b"w1", kind) for kind in (Fence, Failed))


@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize("signals", ["TERM", "INT", "TERM KILL"])
def test_a_job_that_is_ending_outlives_a_server_that_is_stopped(servers: int, signals: str) -> None:
    driver = started(servers)
    driver.send(b"w1", Leave("shutdown"))
    if "TERM" in signals:
        drain(driver, b"s0")
    if "KILL" in signals:
        driver.close(b"s0")
    else:
        driver.send(b"s0", Leave("shutdown"))
    others = driver.server_peers[1:]
    for _ in range(round(3 * driver.config.replacement)):  # rank 0 saves its model
        driver.wait(1.0, beat=(b"w0", *others))
        for peer in others:
            driver.send(peer, PlanAck(driver.last(peer, PlanMessage).epoch))
    assert not driver.got(b"w0", Failed)
    assert driver.core.status()["state"] == "running"


def test_an_idle_server_of_the_pool_replaces_the_only_one() -> None:
    service = ServiceDriver()
    service.server(0, "one")
    service.server(1, "other")
    service.run("a")
    drain(service, b"s0")
    tick(service)
    assert service.got(b"s1", Welcome)
    service.come_to_fence(b"a0", b"a1")
    service.send(b"s1", PlanAck(service.last(b"s1", PlanMessage).epoch))
    plan = service.last(b"a0", Go).plan
    assert (shares(plan), plan.lost) == ({1: 1.0}, ())


def test_several_jobs_wait_for_their_turn_at_the_agent_that_replaces_it() -> None:
    service = ServiceDriver()
    for number, job in enumerate("ab"):
        service.server(number, "old")
        service.run(job)
    service.server(2, "new")
    for peer in (b"s0", b"s1"):
        drain(service, peer)
    for _ in range(4):
        tick(service)
    assert not service.got(b"s1", Left), "the agent has not started its next process yet"
    service.server(3, "new")
    service.come_to_fence(b"b0", b"b1")
    service.send(b"s3", PlanAck(service.last(b"s3", PlanMessage).epoch))
    plan = service.last(b"b0", Go).plan
    assert (shares(plan), plan.lost) == ({1: 1.0}, ())


def test_no_job_waits_for_an_agent_that_is_draining_too() -> None:
    service = ServiceDriver()
    for number, job in enumerate("ab"):
        service.server(number, job)
        service.run(job)
    for peer in (b"s0", b"s1"):
        drain(service, peer)
    for _ in range(4):
        tick(service)
    assert service.got(b"s0", Left) and service.got(b"s1", Left)


def test_a_stopped_job_refuses_restarted_workers_but_can_be_launched_again() -> None:
    driver = CoreDriver(2, 1, min_workers=1)
    driver.start("launcher")
    driver.send(b"admin", StopJob(1, "job"))
    for peer in driver.worker_peers:
        driver.close(peer)
    driver.send(b"again", hello("worker", 0, launcher="launcher", restart=1, pid=7))
    assert driver.got(b"again", Refusal)
    driver.send(b"new", hello("worker", 0, launcher="another", pid=8))
    assert driver.got(b"new", Welcome)


@pytest.mark.parametrize("name", ["journal", "journal[1]"])
def test_a_running_job_of_a_service_needs_the_option_jobs(tmp_path: Path, name: str) -> None:
    require_no_hosted_job(tmp_path / name)
    service = ServiceDriver(journal=tmp_path / name)
    service.server(0)
    service.run("a")
    service.core.active[0].close()
    with pytest.raises(ConfigError, match="holds job 'a' of a service of several jobs"):
        require_no_hosted_job(tmp_path / name)
    service.open()
    assert [hosted.job for hosted in service.core.active] == ["a"]
    service.core.active[0].close()

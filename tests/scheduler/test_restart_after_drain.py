"""A failed job may be restarted after drains, but not after a worker has finished its script."""

import pytest

from gradsum.proto.control import Abort, Enter, Heartbeat, Leave, MemberReport, Refusal
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.members.member import DONE
from tests.scheduler.driver import hello
from tests.scheduler.journal_driver import JournalDriver

STAYING = (b"w0", b"w1")


def beat(driver, *peers, info=None, **fields):
    for peer in peers:
        report = MemberReport(loops=True, node=2, **fields)
        driver.send(peer, Heartbeat(driver.tokens[peer], 3, 1, 0, b"", 0.0, info or {}, report))


def greet(driver, peer, rank, launcher, **fields):
    place = {"node_rank": rank % 2, "node_size": 2, "launcher": launcher}
    driver.send(peer, hello("worker", rank, **place, **fields))


def release(driver, info=None):
    beat(driver, b"w3", leaves=True, info=info)
    driver.come_to_fence(*STAYING, b"w2", b"w3")


def leave(driver, **fields):
    beat(driver, b"w3", **fields)
    driver.send(b"w2", Leave("shutdown"))
    driver.send(b"w3", Leave("shutdown"))


def replace(driver, *, enters):
    release(driver)
    driver.acknowledge()
    for rank in (2, 3):
        greet(driver, b"w%d" % rank, rank, "C", pid=500 + rank)
        beat(driver, b"w%d" % rank)
    if enters:
        for rank in (2, 3):
            driver.send(b"w%d" % rank, Enter(rank))
        driver.come_to_fence(*STAYING)
        driver.acknowledge()


ENDS = {
    "drained": (release, True),
    "drained after it has reported its end": (lambda d: release(d, {DONE: True}), True),
    "drained without a fence": (lambda d: leave(d, leaves=True), True),
    "ended by its own handler": (lambda d: leave(d, signaled=True), True),
    "its successor is drained": (lambda d: (replace(d, enters=True), release(d)), True),
    "its successor gives up": (lambda d: (replace(d, enters=False), leave(d)), True),
    "its successor finishes": (lambda d: (replace(d, enters=True), leave(d)), False),
    "finished": (leave, False),
    "finished after a signal": (lambda d: leave(d, signaled=True, info={DONE: True}), False),
}


@pytest.mark.parametrize("restarts_coordinator", [False, True])
@pytest.mark.parametrize("end", ENDS)
def test_only_a_worker_that_has_finished_prevents_a_restart(end, restarts_coordinator):
    driver, (act, is_restartable) = JournalDriver(workers=4, min_workers=2), ENDS[end]
    driver.send(b"s0", hello("server", 0))
    for rank, peer in enumerate(driver.worker_peers):
        greet(driver, peer, rank, "AB"[rank // 2])
    driver.acknowledge()
    beat(driver, *driver.worker_peers)
    act(driver)
    driver.acknowledge()
    assert driver.core.members.left == {2, 3}
    if restarts_coordinator:
        driver.restart()
        driver.back(b"s0")
        beat(driver, *STAYING)
        driver.acknowledge()
    driver.send(b"w0", Abort("MemoryError"))
    assert driver.over() == [True]
    greet(driver, b"new", 0, "A", pid=999, restart=1)
    assert (driver.core.phase is JobPhase.WAITING) == is_restartable
    assert bool(driver.got(b"new", Refusal)) != is_restartable

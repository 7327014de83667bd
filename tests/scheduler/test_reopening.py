"""The coordinator's part of summing again after ``join()`` (E7)."""

from __future__ import annotations

import pytest

from gradsum.proto.codec import pack
from gradsum.proto.control import Gather, Gathered, Joined
from gradsum.proto.plans import Go, PlanMessage
from gradsum.scheduler.coordinator.members.gather import Joins
from gradsum.scheduler.coordinator.members.reopening import REOPEN, Reopening, describe, merge

from .driver import spec
from .journal_driver import JournalDriver


def test_the_highest_step_and_versions_are_taken() -> None:
    values = [pack(describe(7, {0: 5, 1: 5, 3: 1}, 2)), pack(describe(9, {0: 2, 2: 4, 9: 1}, 1))]
    assert merge(values, 5) == Reopening(9, {0: 5, 1: 5, 2: 4, 3: 1, 4: 0}, 2)


@pytest.mark.parametrize(
    "value", ["a running value", None, (1, [(-1, 2)], 0), (1.5, [], 0), (1, [3], 0), (1, [], "")]
)
def test_one_objection_or_invalid_value_prevents_it(value: object) -> None:
    assert merge([pack(describe(1, {0: 1}, 0)), pack(value)], 2) is None


def test_a_late_copy_of_an_answered_join_is_ignored() -> None:
    joins = Joins()
    joins.add(0, 4)
    joins.close(0, 9)
    assert joins.is_stale(0, 4) and not joins.is_stale(0, 10)
    assert joins.complete_pending(set()) == []


def _all_joined() -> JournalDriver:
    driver = JournalDriver(2, 2)
    driver.start()
    driver.register(b"w0", 1, spec("w", 4))
    for peer in driver.worker_peers:
        driver.send(peer, Joined(2))
    return driver


def _ask_to_reopen(driver: JournalDriver) -> None:
    for rank, peer in enumerate(driver.worker_peers):
        driver.send(peer, Gather(3, REOPEN, 1, pack(describe(4 + rank, {0: 6 - rank}, 0))))
    assert all(driver.last(peer, Gathered).req == 3 for peer in driver.worker_peers)


def _restart(driver: JournalDriver) -> None:
    driver.restart()
    driver.back(*driver.everybody)


@pytest.mark.parametrize("waiting", [False, True], ids=["proposed", "behind another plan"])
def test_an_answered_request_survives_a_restart(waiting: bool) -> None:
    driver = _all_joined()
    if waiting:
        _restart(driver)  # nothing is proposed until the servers have confirmed the current plan
    _ask_to_reopen(driver)
    _restart(driver)
    driver.acknowledge()
    driver.acknowledge()
    plan = driver.last(b"w1", Go).plan
    assert (plan.joined, plan.step, plan.versions) == ((0, 1), 5, ((0, 6),))


def test_a_restart_during_the_next_join_does_not_grant_a_request_twice() -> None:
    driver = _all_joined()
    _ask_to_reopen(driver)
    driver.acknowledge()
    epoch = driver.last(b"w0", Go).plan.epoch
    for peer in driver.worker_peers:
        driver.send(peer, Joined(4))
    _restart(driver)
    driver.acknowledge()
    driver.wait(1.0, beat=driver.everybody)
    assert driver.last(b"s0", PlanMessage).epoch == epoch

"""Relays as the coordinator sees them: lost, replaced, too many, or without workers."""

from __future__ import annotations

import pytest

from gradsum.proto.control import Failed, Refusal, Waiting, Welcome
from gradsum.proto.plans import Go, PlanAck, PlanMessage
from gradsum.scheduler.plan.levels import server_peers
from tests.scheduler.driver import relay

from .driver import CoreDriver, hello
from .journal_driver import JournalDriver

LIMIT = 5.0  # seconds for a relay to be replaced
OTHERS = (b"s0", b"w0", b"w1", b"w2")


def started(least: int = 0) -> CoreDriver:
    """Ranks 0 and 1 push to a relay, rank 2 is on another machine."""
    driver = CoreDriver(workers=3, servers=1, min_workers=least, replacement=LIMIT, lease=100.0)
    driver.send(b"r0", relay(1))
    driver.send(b"s0", hello("server", 0, machine="three"))
    for rank, machine in enumerate(("one", "one", "two")):
        driver.send(b"w%d" % rank, hello("worker", rank, machine=machine))
    agree(driver, b"r0")
    return driver


def agree(driver: CoreDriver, *relays: bytes) -> None:
    for peer in (b"s0", *relays):
        driver.send(peer, PlanAck(driver.last(peer, PlanMessage).epoch))


def machines(plan: PlanMessage) -> list[tuple[tuple[int, ...], list[int], int]]:
    """Of each machine: its ranks, the incarnations of its relays, and how many were lost."""
    return [(m.ranks, [r.incarnation for r in m.relays], len(m.lost)) for m in plan.machines]


def test_l4_the_next_relay_of_a_machine_takes_over_as_soon_as_it_comes() -> None:
    driver = started()
    assert machines(driver.last(b"w0", PlanMessage)) == [((0, 1), [1], 0)]
    driver.close(b"r0")
    for _ in range(2):  # until its Welcome arrives it says hello again
        driver.send(b"r1", relay(2))
    agree(driver, b"r1")
    plan = driver.last(b"w2", Go).plan
    assert machines(plan) == [((0, 1), [1, 6], 1)]
    assert plan.fence == 0
    assert not driver.got(b"w0", Failed)


def test_e9_a_relay_that_has_dropped_the_job_replaces_itself() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.send(b"r0", relay(1, pulse=b"pulse"))
    driver.send(b"s0", hello("server", 0, machine="three"))
    for rank in (0, 1):
        driver.send(b"w%d" % rank, hello("worker", rank, machine="one"))
    agree(driver, b"r0")
    driver.clear()
    driver.send(b"r1", relay(1, pulse=b"pulse", restart=1))
    driver.wait(1.0, beat=(b"r1", b"s0", b"w0", b"w1"))
    assert not driver.got(b"w0", Waiting)
    agree(driver, b"r1")
    assert machines(driver.last(b"w0", Go).plan) == [((0, 1), [1, 5], 1)]


def test_l4_a_relay_that_is_not_replaced_in_time_ends_a_fixed_job() -> None:
    driver = started()
    driver.close(b"r0")
    driver.wait(2.0, beat=OTHERS)
    assert "its workers wait 5 s for another one there" in driver.last(b"w0", Waiting).text
    assert not driver.got(b"w0", Failed)
    driver.wait(LIMIT, beat=OTHERS)
    for peer in driver.worker_peers:
        failure = driver.last(peer, Failed)
        assert "the relay on host was not replaced within 5 s; rank 0-1" in failure.message
        assert "gradsum server --relay" in failure.hint


def test_e17_the_wait_for_a_relay_stands_still_while_the_coordinator_hears_nobody() -> None:
    driver = started()
    driver.close(b"r0")
    driver.wait(2.0, beat=OTHERS)
    driver.wait(10 * LIMIT)
    driver.wait(1.0, beat=OTHERS)
    assert not driver.got(b"w0", Failed)
    driver.wait(2 * LIMIT, beat=OTHERS)
    assert "was not replaced within 5 s" in driver.last(b"w0", Failed).message


def test_l4_an_elastic_job_goes_on_without_a_machine_whose_relay_is_not_replaced() -> None:
    driver = started(least=1)
    driver.close(b"r0")
    driver.wait(2.0 + LIMIT, beat=OTHERS)
    agree(driver)
    plan = driver.last(b"w2", Go).plan
    assert [rank for rank, _ in plan.members] == [2]
    assert not driver.got(b"w2", Failed)


def test_of_two_relays_on_a_machine_one_is_refused_or_waits_for_its_launcher() -> None:
    driver = started()
    driver.send(b"r1", relay(2))
    driver.send(b"r2", relay(3, launcher="second"))
    driver.wait(3.0)
    refusal = driver.last(b"r1", Refusal)
    assert "host has a relay already, pid 1" in refusal.message
    assert "stop one of the two" in refusal.hint
    assert not driver.got(b"r2", Refusal)
    assert "has a relay already" in driver.last(b"r2", Waiting).text
    driver.close(b"r0")
    driver.wait(2.0)
    assert driver.got(b"r2", Welcome)
    agree(driver, b"r2")
    assert len(machines(driver.last(b"w0", Go).plan)[0][1]) == 2


@pytest.mark.parametrize(
    ("first", "second", "text"),
    [
        ("group", "", "has GRADSUM_LOCAL=auto (the default), rank 0 on host has group"),
        ("", "group", "has GRADSUM_LOCAL=group, rank 0 on host has auto (the default)"),
        ("off", "relay", "has GRADSUM_LOCAL=relay, rank 0 on host has off"),
        ("group", "group", None),
        ("", "relay", None),
        ("off", "", None),
    ],
)
def test_workers_of_a_job_sum_on_their_machines_alike(
    first: str, second: str, text: str | None
) -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.send(b"w0", hello("worker", 0, local=first))
    driver.send(b"w1", hello("worker", 1, local=second))
    if text is None:
        assert not driver.got(b"w1", Refusal)
    else:
        assert text in driver.last(b"w1", Refusal).message
        assert driver.last(b"w1", Refusal).hint == "give all workers of the job the same value"


def test_workers_that_push_alone_leave_a_relay_idle() -> None:
    driver = CoreDriver(workers=1, servers=1)
    driver.send(b"r0", relay(1))
    driver.send(b"s0", hello("server", 0))
    driver.send(b"w0", hello("worker", 0, machine="one", local="off"))
    agree(driver)
    assert driver.last(b"w0", PlanMessage).machines == ()


@pytest.mark.parametrize(("local", "ranks"), [("", ()), ("relay", (0, 1))])
def test_a_launchers_relay_is_for_workers_that_ask_for_one(
    local: str, ranks: tuple[int, ...]
) -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.send(b"r0", relay(1, launcher="ends before the others"))
    driver.send(b"s0", hello("server", 0))
    for rank in range(2):
        driver.send(b"w%d" % rank, hello("worker", rank, machine="one", local=local))
    agree(driver, b"r0")
    assert [m.ranks for m in driver.last(b"w0", PlanMessage).machines] == ([ranks] if ranks else [])


def test_s6_the_order_of_sums_does_not_depend_on_which_relay_came_first() -> None:
    orders = []
    for names in (("one", "two"), ("two", "one")):
        driver = CoreDriver(workers=5, servers=1, deterministic=True)
        for pid, name in enumerate(names):
            driver.send(b"r%d" % pid, relay(pid, name))
        driver.send(b"s0", hello("server", 0))
        for rank, machine in enumerate(("one", "one", "two", "three", "two")):
            driver.send(b"w%d" % rank, hello("worker", rank, machine=machine))
        agree(driver, b"r0", b"r1")
        peers = server_peers(driver.last(b"w0", PlanMessage))
        orders.append([peer.ranks for peer in peers.values()])
    assert orders == [[(0, 1), (2, 4), (3,)]] * 2


def test_l4_a_machine_keeps_its_number_when_relay_and_coordinator_are_lost() -> None:
    driver = JournalDriver(workers=4, servers=1, replacement=LIMIT, lease=100.0)
    for pid, name in enumerate(("one", "two")):
        driver.send(b"r%d" % pid, relay(pid, name))
    driver.send(b"s0", hello("server", 0))
    for rank, machine in enumerate(("one", "one", "two", "two")):
        driver.send(b"w%d" % rank, hello("worker", rank, machine=machine))
    agree(driver, b"r0", b"r1")
    driver.close(b"r0")
    driver.wait(2.0)
    driver.restart()
    driver.back(b"s0", b"r1", *driver.worker_peers)
    driver.send(b"r2", relay(7, "one"))
    assert driver.last(b"r2", Welcome).rank == 0
    agree(driver, b"r1", b"r2")
    assert machines(driver.last(b"w3", Go).plan)[0][0] == (0, 1)
    assert len(machines(driver.last(b"w3", Go).plan)[0][1]) == 2


def test_l4_a_relay_added_to_a_running_job_is_used_from_the_next_fence() -> None:
    driver = CoreDriver(workers=2, servers=1)
    driver.send(b"s0", hello("server", 0))
    for rank in range(2):
        driver.send(b"w%d" % rank, hello("worker", rank, machine="one"))
    driver.acknowledge()
    driver.send(b"r0", relay(1))
    driver.come_to_fence(b"w0", b"w1")
    assert [m.ranks for m in driver.last(b"r0", PlanMessage).machines] == [(0, 1)]
    assert not driver.got(b"w0", Go), "the relay has it first"
    agree(driver, b"r0")
    assert [m.ranks for m in driver.last(b"w0", Go).plan.machines] == [(0, 1)]


def sharded(*homes: str) -> CoreDriver:
    """Workers on these machines, and the first two of three relay shards on machine "one"."""
    driver = CoreDriver(workers=len(homes), servers=1, replacement=LIMIT, lease=100.0)
    for shard in (1, 0):
        driver.send(b"r%d" % shard, relay(shard, world=3)._replace(rank=shard))
    driver.send(b"s0", hello("server", 0, machine="three"))
    for rank, home in enumerate(homes):
        driver.send(
            b"w%d" % rank, hello("worker", rank, machine=home, local="relay" * (home == "one"))
        )
    return driver


def test_l5_a_job_waits_for_all_shards_and_one_is_replaced_alone() -> None:
    driver = sharded("one", "one")
    assert "shard 2 of the relay of host" in driver.last(b"w1", Waiting).text
    driver.send(b"r2", relay(2, world=3)._replace(rank=2))
    agree(driver, b"r0", b"r1", b"r2")
    driver.close(b"r1")
    driver.send(b"r3", relay(3, world=3)._replace(rank=1))
    agree(driver, b"r0", b"r3", b"r2")
    found = sorted((m.shard, m.shards, len(m.lost)) for m in driver.last(b"w0", Go).plan.machines)
    assert found == [(0, 3, 0), (1, 3, 1), (2, 3, 0)]


def test_l5_one_shard_is_used_if_a_worker_has_no_relay() -> None:
    driver = sharded("one", "two")
    driver.send(b"r2", relay(2, world=3)._replace(rank=2))
    agree(driver, b"r0")
    assert [(m.ranks, m.shards) for m in driver.last(b"w0", PlanMessage).machines] == [((0,), 1)]


@pytest.mark.parametrize(("shard", "shards"), [(3, 3), (-1, 3), (0, 17)])
def test_l5_an_impossible_shard_is_refused(shard: int, shards: int) -> None:
    driver = CoreDriver()
    driver.send(b"r", relay(1, world=shards)._replace(rank=shard))
    assert driver.last(b"r", Refusal).message == f"relay shard {shard} of {shards} is out of range"


@pytest.mark.parametrize("is_silent", [False, True])
def test_the_workers_of_a_dead_machine_are_not_said_to_wait_for_a_relay(is_silent):
    driver = started(least=1)
    if not is_silent:
        driver.close(b"r0")
    driver.wait(0.5, beat=(b"w0", b"w1"))
    for peer in () if is_silent else (b"w0", b"w1"):
        driver.close(peer)
    driver.wait(102.0, beat=(b"w2", b"s0"))
    assert driver.core.members.training_ranks == {2}
    assert not driver.got(b"w2", Waiting)

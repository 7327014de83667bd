"""The coordinator evicts, admits and releases the ranks of a node together (E11)."""

import pytest

from gradsum.proto.control import (
    Enter,
    Failed,
    Gather,
    Heartbeat,
    Leave,
    Left,
    LongestWait,
    MemberReport,
    Welcome,
)
from gradsum.proto.plans import Fence, Go, PlanMessage
from gradsum.scheduler.coordinator.job_phases import JobPhase
from tests.scheduler.driver import CoreDriver, hello, spec

FIRST, SECOND = (b"w0", b"w1"), (b"w2", b"w3")


def beat(driver, *peers, idle=0.0, **fields):
    for peer in peers:
        report = MemberReport(loops=True, node=2)._replace(**fields)
        driver.send(peer, Heartbeat(driver.tokens[peer], 3, 1, 0, b"", idle, {}, report))


def start(node=2, **config):
    driver = CoreDriver(workers=4, servers=1, **{"min_workers": 2, "max_workers": 8, **config})
    driver.send(b"s0", hello("server", 0))
    for rank, peer in enumerate(FIRST + SECOND):
        driver.send(peer, hello("worker", rank, node_rank=rank % 2, node_size=2))
    driver.acknowledge()
    driver.register(b"w0", 1, spec("a", 4))
    beat(driver, *FIRST, *SECOND, node=node)
    driver.clear()
    return driver


def come(driver, peer, launcher, node_rank, node_size=2):
    """Register a worker without a rank, and return the rank that it gets."""
    message = hello("worker", 0, launcher=launcher, node_rank=node_rank, node_size=node_size)
    driver.send(peer, message._replace(rank=None, world=None, pid=hash(peer) % 10**6))
    return driver.last(peer, Welcome).rank


def advance(driver, seconds):
    driver.now += seconds - 0.01
    driver.beat(b"s0")
    driver.wait(0.3)


def list_ranks(plan):
    return [rank for rank, _ in plan.members]


@pytest.mark.parametrize(("node", "left"), [(2, [0, 1]), (0, [0, 1, 2])])
def test_e11_a_lost_rank_takes_a_declared_node_with_it_in_one_plan(node, left):
    driver = start(node)
    driver.close(b"w3")
    advance(driver, 0.8)
    assert {tuple(list_ranks(plan)) for plan in driver.got(b"s0", PlanMessage)} == {tuple(left)}
    beat(driver, b"w2", node=node)
    assert [error.kind for error in driver.got(b"w2", Failed)] == (["Evicted"] if node else [])


def test_e11_min_workers_counts_the_whole_lost_node():
    driver = start(min_workers=3)
    driver.close(b"w3")
    advance(driver, 0.8)
    assert driver.core.phase is JobPhase.FAILED
    assert "workers left: 2, needed: 3" in driver.last(b"w0", Failed).message


@pytest.mark.parametrize("node", [2, 0])
def test_e11_nodes_that_join_together_get_a_block_each(node):
    driver = start(node)
    arrivals = [(b"a1", "A", 1), (b"b0", "B", 0), (b"b1", "B", 1), (b"a0", "A", 0)]
    assert [come(driver, *arrival) for arrival in arrivals] == [5, 6, 7, 4]
    assert driver.last(b"a0", Welcome)[-2:] == (8, node)


@pytest.mark.parametrize("is_drained", [True, False])
def test_e11_a_new_node_spares_the_ranks_of_one_that_may_be_restarting(is_drained):
    driver = CoreDriver(workers=6, min_workers=2)
    driver.send(b"s0", hello("server", 0))
    for rank, peer in enumerate(driver.worker_peers):
        driver.send(peer, hello("worker", rank, node_rank=rank % 2, node_size=2))
    driver.acknowledge()
    beat(driver, *driver.worker_peers)
    for peer in SECOND:
        driver.send(peer, Leave("shutdown")) if is_drained else driver.close(peer)
    advance(driver, 0.8)
    beat(driver, *FIRST)
    driver.close(b"w0")
    advance(driver, 0.8)
    assert [come(driver, b"a%d" % index, "A", index) for index in range(2)] == [2, 3]


def test_e11_a_node_is_admitted_only_when_all_its_ranks_are_ready():
    driver = start()
    for peer, launcher, index in [(b"a0", "A", 0), (b"a1", "A", 1), (b"b0", "B", 0)]:
        come(driver, peer, launcher, index)
        beat(driver, peer)
    driver.send(b"a0", Enter(4))
    driver.send(b"b0", Enter(6))
    assert not driver.got(b"w0", Fence)
    driver.send(b"a1", Enter(5))
    assert driver.pass_fence(3).joined == (4, 5)


@pytest.mark.parametrize(
    ("size", "declared", "text"),
    [(3, 3, "has 3 ranks, but the job's nodes have 2"), (2, 0, "has not called gradsum.torch")],
)
def test_e11_an_unlike_node_is_refused_alone(size, declared, text):
    driver = start()
    rank = come(driver, b"a0", "A", 0, size)
    beat(driver, b"a0", node=declared)
    driver.send(b"a0", Enter(rank))
    assert text in driver.last(b"a0", Failed).message
    assert not driver.got(b"w0", Failed) and not driver.got(b"w0", Fence)


def test_e11_one_rank_that_asks_to_leave_takes_its_node():
    driver = start()
    beat(driver, b"w3", leaves=True)
    driver.come_to_fence(*FIRST, *SECOND)
    driver.acknowledge()
    assert list_ranks(driver.last(b"w0", Go).plan) == [0, 1]
    assert driver.got(b"w2", Left) == [Left(2)]


@pytest.mark.parametrize(
    ("waited", "own", "is_evicted"),
    [
        (301.0, {}, True),
        (299.0, {}, False),
        (
            301.0,
            {"waits": LongestWait(301.0, "b", (0,)), "stalled": 301.0},
            False,
        ),  # it waits for a node
        (301.0, {"waits": LongestWait(301.0, "a", ()), "stalled": 0.1}, False),  # its link is slow
        (301.0, {"waits": LongestWait(301.0, "a", ()), "stalled": 301.0}, True),  # its device hangs
    ],
)
def test_e11_a_node_hangs_if_others_wait_for_it_while_it_waits_for_nothing(waited, own, is_evicted):
    driver = start()
    beat(driver, *FIRST, b"w2", idle=waited, stalled=waited, waits=LongestWait(waited, "a", (3,)))
    beat(driver, b"w3", idle=waited, **own)
    advance(driver, 0.3)
    plans = [list_ranks(plan) for plan in driver.got(b"s0", PlanMessage)]
    assert plans == ([[0, 1]] if is_evicted else [])


@pytest.mark.parametrize("node", [2, 0])
@pytest.mark.parametrize(("waited", "left"), [(301.0, [[0, 1]]), (299.0, [])])
def test_a_new_worker_in_a_deadlock_with_the_others_is_evicted(node, waited, left):
    driver, common = start(node), {"node": node, "idle": waited, "stalled": waited}
    beat(driver, *FIRST, **common, waits=LongestWait(waited, "a", (2, 3)))
    beat(driver, *SECOND, **common, waits=LongestWait(waited, "b", (0, 1)), newcomer=True)
    advance(driver, 0.3)
    assert [list_ranks(plan) for plan in driver.got(b"s0", PlanMessage)][-1:] == left


@pytest.mark.parametrize(("tag", "left"), [("handover: transfer", [[0, 1]]), ("barrier", [])])
def test_e11_a_node_that_hangs_in_a_handover_is_evicted_but_not_one_that_evaluates(tag, left):
    driver = start()
    for peer in (*FIRST, b"w2"):
        driver.send(peer, Gather(2, tag, 1, b"\xc0"))
    beat(driver, *FIRST, *SECOND, idle=301.0)
    advance(driver, 0.3)
    assert [list_ranks(plan) for plan in driver.got(b"s0", PlanMessage)] == left


def test_e11_the_last_holders_of_the_state_stay_for_the_fence_that_admits_their_successors():
    driver = start()
    for index, peer in enumerate((b"a0", b"a1")):
        rank = come(driver, peer, "A", index)
        beat(driver, peer)
        driver.send(peer, Enter(rank))
    beat(driver, *FIRST, *SECOND, leaves=True)
    assert list_ranks(driver.pass_fence(3)) == [0, 1, 2, 3, 4, 5]


@pytest.mark.parametrize("was_asked", [True, False])
def test_e11_the_rest_of_a_node_follows_a_rank_that_leaves(was_asked):
    driver = start()
    beat(driver, b"w3", leaves=was_asked)
    driver.send(b"w3", Leave("shutdown"))
    driver.acknowledge()
    if not was_asked:  # its sibling may be saving the model, and goes only if it trains on
        assert list_ranks(driver.last(b"w0", Go).plan) == [0, 1, 2]
        driver.come_to_fence(*FIRST, b"w2")
        driver.acknowledge()
    assert list_ranks(driver.last(b"w0", Go).plan) == [0, 1]
    assert driver.got(b"w2", Left) == [Left(2)]


def test_e11_an_added_node_leaves_the_ranks_of_a_lost_one_to_its_launcher():
    driver = start()
    driver.close(b"w3")
    advance(driver, 0.8)
    assert come(driver, b"a0", "A", 0) == 4

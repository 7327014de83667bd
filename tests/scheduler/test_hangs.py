"""A node for which others wait outside of a sum is evicted only if it makes no progress (E11)."""

import pytest

from gradsum.proto.control import Gather, Heartbeat, LongestWait, MemberReport
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.job_phases import JobPhase
from tests.scheduler.driver import CoreDriver, hello

HANGS = {"quiet": 301.0, "still": 301.0}
POLLS = {"quiet": 301.0}
WAITS = {"blocked": 301.0}


def judge(reports, tag=None, least=2, steps=None):
    """Have ranks 0 to 5 in three nodes wait, apart from those with ``reports``."""
    driver = CoreDriver(workers=6, min_workers=least)
    driver.send(b"s0", hello("server", 0))
    for rank, peer in enumerate(driver.worker_peers):
        driver.send(peer, hello("worker", rank, node_rank=rank % 2, node_size=2))
    driver.acknowledge()
    driver.clear()
    for rank, peer in enumerate(driver.worker_peers):
        if tag and rank not in reports:
            driver.send(peer, Gather(1, tag, 1, b"\xc0"))
        report = MemberReport(loops=True, node=2)._replace(**reports.get(rank, WAITS))
        step = (steps or {}).get(rank, 3)
        driver.send(peer, Heartbeat(driver.tokens[peer], step, 1, 0, b"", 301.0, {}, report))
    driver.wait(0.6, beat=(b"s0",))
    assert driver.core.phase is JobPhase.RUNNING
    return driver


def list_evicted(driver):
    plans = driver.got(b"s0", PlanMessage)
    return sorted(set(range(6)) - dict(plans[-1].members).keys()) if plans else []


@pytest.mark.parametrize(
    ("tag", "reports", "evicted"),
    [
        ("save", {0: HANGS}, [0, 1]),
        ("save", {0: HANGS, 1: HANGS}, [0, 1]),
        ("save", {0: HANGS, 3: HANGS}, [0, 1, 2, 3]),
        ("save", {0: HANGS, 1: WAITS}, [0, 1]),  # its sibling is in another gather
        ("save", {0: POLLS}, [0, 1]),
        ("barrier", {0: HANGS}, [0, 1]),
        ("barrier", {0: POLLS}, []),
        ("load", {0: POLLS | {"loops": False}}, []),
        ("barrier", {0: {"quiet": 999.0, "still": 999.0, "loops": False}}, []),
        ("save", {0: {"quiet": 299.0}}, []),
        ("save", {0: {}, 1: HANGS}, []),  # its sibling saves
        ("save", {0: {}, 2: HANGS}, []),  # it may wait for the files of another node
        ("save", {0: WAITS}, []),  # the script's calls differ
        ("save", {0: HANGS | {"waits": LongestWait(301.0, "a", ()), "stalled": 0.1}}, []),
    ],
)
def test_e11_a_gather_evicts_only_nodes_without_progress(tag, reports, evicted):
    assert list_evicted(judge(reports, tag)) == evicted


def test_e11_a_gather_in_which_nobody_waits_evicts_nobody():
    driver = judge(dict.fromkeys(range(6), HANGS))
    driver.send(b"w2", Gather(1, "sent without waiting", 1, b"\xc0"))
    driver.wait(0.3)
    assert not list_evicted(driver)


@pytest.mark.parametrize(("own", "evicted"), [(HANGS, [0, 1]), ({}, [])])
def test_e11_a_fence_and_a_leaders_call_count_like_a_gather(own, evicted):
    assert list_evicted(judge({0: own}, steps={0: 2})) == evicted
    standing_by = dict.fromkeys(range(2, 6), WAITS | {"awaits": 0})
    assert list_evicted(judge({0: HANGS, 1: own} | standing_by)) == evicted


def test_e11_a_node_that_the_job_needs_is_named_once_and_awaited():
    driver = judge({0: HANGS}, "save", least=5)
    assert not list_evicted(driver)
    (warning,) = driver.logs("warning")
    assert "rank 0" in warning and "'save'" in warning and "--min-workers needs" in warning


@pytest.mark.parametrize(
    ("tensor", "own", "evicted"),
    [("Trainer/decisions", {}, []), ("Trainer/decisions", HANGS, [0, 1]), ("weight", {}, [0, 1])],
)
def test_e11_a_trainers_callback_may_work_while_the_others_wait_in_a_sum(tensor, own, evicted):
    waiting = {"waits": LongestWait(301.0, tensor, (0,)), "stalled": 301.0}
    assert list_evicted(judge(dict.fromkeys(range(1, 6), waiting) | {0: own})) == evicted

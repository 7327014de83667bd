"""A job belongs to the key that has started it (E19)."""

from __future__ import annotations

import itertools
import shutil
from pathlib import Path

import pytest

from gradsum.proto.codec import unpack
from gradsum.proto.control import CONTROL, Ending, EndingReport, Leave, Refusal, Waiting, Welcome
from gradsum.proto.key_ids import make_key_id, may_join, read_role
from gradsum.proto.plans import PlanAck, PlanMessage
from gradsum.scheduler.coordinator.endings import Endings
from tests.samples.successor import Successor
from tests.scheduler.driver import CoreDriver, hello
from tests.support import ROOT

ANN = make_key_id("worker-ann.public", b"a")
ANNS_OTHER = make_key_id("worker-ann+new.public", b"n")
BOB = make_key_id("worker-bob.public", b"b")
ELASTIC = {"min_workers": 1, "max_workers": 4}
_PIDS = itertools.count(1000)


def start(driver: CoreDriver, key: str = ANN) -> CoreDriver:
    driver.send(b"s0", hello("server"))
    for rank in 0, 1:
        driver.send(b"w%d" % rank, hello("worker", rank, key=key))
    driver.send(b"s0", PlanAck(1))
    assert driver.core.members.sealed
    return driver


def is_admitted(driver: CoreDriver, key: str, **changes) -> bool:
    """Let a worker ask for the running job, and return the decision."""
    pid = next(_PIDS)
    peer, message = b"new%d" % pid, hello(pid=pid, key=key, job=driver.core.members.job, **changes)
    driver.send(peer, message)
    driver.now += driver.config.reconnect
    driver.send(peer, message)
    if driver.got(peer, Welcome):
        return True
    assert "belongs to another key" in driver.got(peer, Refusal)[0].message
    return False


def reconnect(driver: CoreDriver) -> CoreDriver:
    for peer in list(driver.tokens):
        driver.beat(peer, epoch=0)
    return driver


@pytest.mark.parametrize(
    ("file", "public", "expected"),
    [
        ("worker-ann.public", b"overwritten", True),
        ("worker-ann+2.public", b"other", True),
        ("worker-renamed.public", b"a", True),
        ("worker-ann.smith.public", b"other", False),
        ("worker-ann 2.public", b"other", False),
        ("worker-ann-2.public", b"other", False),
        ("worker+ann.public", b"other", False),
    ],
)
def test_keys_of_one_user_have_one_name_up_to_a_plus(file, public, expected):
    key = make_key_id(file, public)
    assert read_role(key) == "worker"
    assert may_join(ANN, key) is expected


def test_a_hello_keeps_the_fields_that_a_coordinator_of_0_9_0_knows():
    assert len(unpack(CONTROL.encode(hello()))) == 1 + 23
    assert CONTROL.decode(CONTROL.encode(hello())) == hello()


@pytest.mark.parametrize("place", [{}, {"rank": 3}, {"rank": 0}])
def test_a_running_job_admits_only_the_keys_of_its_user(place):
    driver = start(CoreDriver(**ELASTIC))
    assert not is_admitted(driver, BOB, **place)
    assert is_admitted(driver, ANN)
    assert is_admitted(driver, ANNS_OTHER)


def test_a_job_that_waits_for_ranks_gives_none_to_another_key():
    driver = CoreDriver()
    driver.send(b"w0", hello("worker", 0, key=ANN))
    assert not is_admitted(driver, BOB, rank=1)
    assert is_admitted(driver, ANN, rank=1)


def test_another_key_cannot_take_the_place_of_a_disconnected_worker():
    driver = start(CoreDriver(**ELASTIC))
    driver.close(b"w1")
    driver.send(b"thief", hello("worker", 1, key=BOB))
    assert not driver.got(b"thief", Welcome)


def test_the_next_job_of_that_name_may_have_another_key():
    driver = start(CoreDriver())
    for peer in b"w0", b"w1":
        driver.send(peer, Leave("done"))
    driver.send(b"bob", hello("worker", 0, pid=7, key=BOB))
    assert driver.got(b"bob", Welcome)
    assert not is_admitted(driver, ANN, rank=1)


@pytest.mark.parametrize("is_early", [True, False])
def test_a_relay_with_another_key_gets_no_plan(is_early):
    driver = CoreDriver()
    relay = hello("server", 7, key=BOB)._replace(role="relay", job="job")
    if is_early:
        driver.send(b"relay", relay)
        assert driver.core.members.relays.members
    start(driver)
    driver.send(b"relay", relay._replace(restart=1))
    assert "another key" in driver.got(b"relay", Waiting)[-1].text
    assert not driver.got(b"relay", PlanMessage)
    assert not driver.core.members.relays.members


def test_the_journal_keeps_the_key(tmp_path):
    start(Successor(tmp_path / "first", **ELASTIC))
    driver = reconnect(
        Successor(Path(shutil.copy(tmp_path / "first", tmp_path / "next")), **ELASTIC)
    )
    assert not is_admitted(driver, BOB)
    assert is_admitted(driver, ANN)


def test_a_job_from_an_older_journal_admits_any_key_also_after_the_next_restart(tmp_path):
    journal = ROOT / "tests/samples/1112e08c/journal"
    for name, key in ("first", ANN), ("next", BOB):
        journal = Path(shutil.copy(journal, tmp_path / name))
        driver = Successor(journal, workers=4, min_workers=2, max_workers=6)
        assert driver.core.members.sealed
        assert driver.core.members.admits_key(hello(key=key))
        driver.core.members.enter(4, b"new", hello(job=driver.core.members.job, key=key), 0.0)
        driver.close(b"other")  # any event writes the journal


@pytest.mark.parametrize(("key", "counts"), [(ANNS_OTHER, True), ("", True), (BOB, False)])
def test_only_launchers_of_the_job_s_user_announce_its_outcome(key, counts):
    endings = Endings(lease=10.0)
    own = EndingReport("a", "host", "job", "", Ending.WAITING, has_joined=True)
    endings.answer(own, 0.0, ANN)
    endings.answer(own._replace(launcher="b", stage=Ending.FINISHED), 0.0, key)
    assert (endings.answer(own, 0.0, ANN).outcome is not None) is counts

"""A job's own settings apply to it alone, survive a restart, and are never dropped."""

import json
import random

import pytest

from gradsum.config import load
from gradsum.errors import ConfigError, ProtocolError
from gradsum.proto.control import Leave, Refusal, Welcome
from gradsum.proto.job_description import (
    CHOICES,
    SIZES,
    TIMEOUTS,
    JobDescription,
    read_description,
)
from gradsum.proto.plans import PlanMessage
from gradsum.scheduler.coordinator.members.admission import MAX_TEXT
from gradsum.worker.session.job_description import describe_job, require_applied

from .driver import CoreDriver, hello
from .journal_driver import JournalDriver
from .service_driver import ServiceDriver


def brings(**settings):
    return JobDescription("train.py", "user", settings).encode()


def start(driver, *descriptions):
    driver.send(b"s0", hello("server", 0))
    for rank, data in enumerate(descriptions):
        driver.send(b"w%d" % rank, hello("worker", rank, data=data))
    driver.acknowledge()
    return driver.last(b"w0", PlanMessage)


def test_the_next_job_has_the_operators_settings_again():
    driver = CoreDriver(slice_bytes=1 << 20)
    own = brings(deterministic=True, slice_bytes=4096, pack_bytes=0, min_workers=1)
    plan = start(driver, own, own)
    assert (plan.deterministic, plan.slice_bytes, plan.pack_bytes) == (True, 4096, 0)
    assert driver.last(b"w1", Welcome).least == 1
    for peer in driver.worker_peers:
        driver.send(peer, Leave("done"))
    plan = start(driver, "", brings())
    assert (plan.deterministic, plan.slice_bytes, plan.pack_bytes) == (False, 1 << 20, 1 << 20)
    assert driver.last(b"w1", Welcome).least == 0


def test_jobs_of_one_service_keep_their_settings_apart():
    driver = ServiceDriver()
    driver.server(0), driver.server(1)
    for rank in range(2):
        driver.worker("a", rank, data=brings(deterministic=True, min_workers=1, max_workers=5))
        driver.worker("b", rank, data=brings(slice_bytes=8192))
    plans = {plan.job: plan for plan in (driver.last(s, PlanMessage) for s in (b"s0", b"s1"))}
    assert plans["a"].deterministic and plans["a"].slice_bytes != 8192
    assert not plans["b"].deterministic and plans["b"].slice_bytes == 8192
    welcomes = [driver.last(peer, Welcome) for peer in (b"a0", b"b0")]
    assert [(each.least, each.places) for each in welcomes] == [(1, 5), (0, 2)]


@pytest.mark.parametrize("rank", [0, 1])
def test_a_setting_of_one_machine_applies_whichever_comes_first(rank):
    descriptions = [brings(), brings()]
    descriptions[rank] = brings(deterministic=True)
    assert start(CoreDriver(), *descriptions).deterministic


@pytest.mark.parametrize(
    ("first", "second", "text"),
    [
        (
            {"slice_bytes": 4096},
            {"slice_bytes": "auto"},
            "=auto, but job 'job' has slice_bytes=4096",
        ),
        ({"deterministic": False}, {"deterministic": True}, "has deterministic=False"),
        ({}, {"min_workers": 1}, "has min_workers=0"),
    ],
)
def test_workers_that_disagree_are_refused(first, second, text):
    driver = CoreDriver()
    driver.send(b"w0", hello("worker", 0, data=brings(**first)))
    driver.send(b"w1", hello("worker", 1, data=brings(**second)))
    assert text in driver.last(b"w1", Refusal).message
    assert list(driver.core.members.workers) == [0]


def test_a_joiner_takes_the_jobs_settings_but_cannot_change_them():
    driver = CoreDriver()
    own = brings(min_workers=1, max_workers=4)
    start(driver, own, own)
    driver.send(b"w2", hello("worker", pid=7, data=brings(deterministic=True)))
    assert "job 'job' has deterministic=False" in driver.last(b"w2", Refusal).message
    driver.send(b"w3", hello("worker", pid=8, data=brings(deterministic=False)))
    assert driver.last(b"w3", Welcome).late


def test_the_journal_keeps_settings_whose_workers_were_all_replaced():
    driver = JournalDriver()
    own = brings(min_workers=1, max_workers=3, evict_after=7.0)
    start(driver, own, own)
    driver.send(b"w2", hello("worker", pid=8, data=brings()))
    joiner = driver.durable.seats["worker", 2].hello
    assert read_description(joiner).settings == json.loads(own)["settings"]
    driver.restart()
    config = driver.core.config
    assert (config.min_workers, config.evict_after, driver.core.members.places) == (1, 7.0, 3)


def test_a_restart_with_stricter_limits_keeps_the_job():
    driver = JournalDriver()
    own = brings(min_workers=1, min_workers_wait=600.0)
    start(driver, own, own)
    driver.config.stall_timeout = 60.0
    driver.restart()
    assert (driver.core.members.job, driver.core.config.min_workers_wait) == ("job", 600.0)


def test_automatic_slices_leave_a_schedule_its_size():
    own = brings(slice_bytes="auto")
    assert start(CoreDriver(schedule_bytes=200_000), own, own).slice_bytes == 200_000


@pytest.mark.parametrize(
    ("operators", "asked", "expected"), [(300.0, 900, 900), (300.0, 5, 300), (20.0, 900, 20)]
)
def test_a_job_lengthens_only_a_timeout_that_the_operator_has_not_set(operators, asked, expected):
    driver = CoreDriver(start_timeout=operators)
    driver.send(b"w0", hello("worker", 0, data=brings(start_timeout=asked)))
    driver.wait(expected - 1, beat=(b"w0",))
    assert driver.core.phase.value == "waiting"
    driver.wait(2, beat=(b"w0",))
    assert driver.core.phase.value == "failed"


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"max_job_bytes": 1}, "cannot apply the setting 'max_job_bytes'"),
        ({"slice_bytes": -1}, "invalid value for slice_bytes"),
        ({"min_workers": 3}, "--min-workers 3 is out of range"),
        ({"max_workers": 3}, "--max-workers 3 is invalid"),
        (
            {"min_workers": 1, "max_workers": 5},
            "may grow to 5 workers, but this coordinator admits 4",
        ),
        ({"min_workers": 1, "min_workers_wait": 1800}, "must be less than stall_timeout"),
    ],
)
def test_a_setting_that_cannot_apply_is_refused_and_leaves_no_trace(settings, text):
    driver = CoreDriver(worker_limit=4)
    driver.send(b"w9", hello("worker", 0, data=brings(deterministic=True, **settings)))
    assert text in driver.last(b"w9", Refusal).message
    assert not start(driver, "", "").deterministic


def test_a_damaged_description_is_read_or_refused():
    draw, whole = random.Random(1), brings(deterministic=True, slice_bytes=4096, lease=20.0)
    pieces = ["", "[", "{", '"', "null", "NaN", "1e999", "-", "[]", "{}", "9" * 400]
    outcomes = set()
    for _ in range(500):
        at = draw.randrange(len(whole))
        data = whole[:at] + draw.choice(pieces) + whole[at + draw.randrange(6) :]
        driver = CoreDriver()
        driver.send(b"w0", hello("worker", 0, data=data))
        outcomes.add(type(driver.inbox[b"w0"][0]))
    assert outcomes == {Welcome, Refusal}
    with pytest.raises(ProtocolError):
        read_description(hello("worker", 0, data="[" * 500))


def test_a_worker_sends_what_its_user_has_given(monkeypatch):
    monkeypatch.setattr("sys.argv", ["/a/folder/" + "x" * 300 + "\udcff\n.py"])
    monkeypatch.setattr("__main__.__spec__", None)
    variables = {"GRADSUM_SLICE_BYTES": "auto", "GRADSUM_MIN_WORKERS": "0", "GRADSUM_TUNE": "1"}
    description = describe_job(load({}, variables))
    assert description.settings == {"slice_bytes": "auto", "tune": True}
    assert description.script == "x" * 57 + ".py"

    flags = dict.fromkeys((*CHOICES, *SIZES, *TIMEOUTS), 60_000) | {"stall_timeout": 1e8}
    flags |= {"deterministic": False, "tune": False, "probe_links": False}
    assert len(describe_job(load(flags, {}))._replace(script="x" * 60).encode()) < MAX_TEXT - 32


@pytest.mark.parametrize("name", ["max_tensors", "reclaim_after", "park_bytes"])
def test_an_argument_for_the_service_is_refused_but_a_shared_variable_is_not(name):
    with pytest.raises(ConfigError, match=f"--{name.replace('_', '-')} cannot apply to a worker"):
        describe_job(load({name: 7}, {}))
    assert describe_job(load({}, {f"GRADSUM_{name.upper()}": "7"})).settings == {}


@pytest.mark.parametrize("name", ["deterministic", "slice_bytes", "pack_bytes", "min_workers"])
def test_a_worker_notices_a_coordinator_that_has_ignored_its_description(name):
    settings = load({name: 1}, {})
    applied, ignoring = CoreDriver(), CoreDriver()
    own = describe_job(settings).encode()
    plan = start(applied, own, own)
    require_applied(settings, applied.last(b"w0", Welcome), plan)
    plan = start(ignoring, "", "")
    with pytest.raises(ConfigError, match=f"has not applied the job's setting {name}="):
        require_applied(settings, ignoring.last(b"w0", Welcome), plan)

"""One set of rules restarts the daemons of ``launch`` and ``run``."""

import signal
from collections import deque
from types import SimpleNamespace

import pytest

from gradsum.deploy.service import daemons as service
from gradsum.deploy.service.child_processes import Child
from gradsum.deploy.service.daemons import Service, ServicePlan

CRASH = "Traceback (most recent call last):"


def make_service(folder, plan, signals=()):
    monitor = SimpleNamespace(signals=list(signals), children=[], running=lambda daemons: [])
    made, started = Service(plan, {}, folder, monitor), []
    made.start_again = started.append
    return made, started


def make_daemon(label, code, *tail):
    process = SimpleNamespace(pid=1, returncode=code)
    return Child(label, label, daemon=True, process=process, tail=deque(tail))


@pytest.mark.parametrize(
    ("is_shared", "daemon", "restarts", "goes_on"),
    [
        (True, ("s0", -9), 20, False),
        (True, ("coordinator", 1, CRASH), 20, False),
        (True, ("s0", 2), 0, False),
        (True, ("coordinator", 0), 0, True),
        (True, ("s0", 3), 20, True),
        (True, ("relay", 4), 20, True),
        (False, ("relay", -9), 20, False),
        (False, ("relay", 4), 0, False),
        *[(is_shared, ("table0", -9), 100, True) for is_shared in (False, True)],
        *[(is_shared, ("table0", 1), 3, True) for is_shared in (False, True)],
    ],
)
def test_a_daemon_is_restarted_up_to_its_limit(tmp_path, is_shared, daemon, restarts, goes_on):
    made, started = make_service(tmp_path, ServicePlan("127.0.0.1:7", is_shared=is_shared))
    child = make_daemon(*daemon)
    assert made.is_replaceable(child)
    answers = [made.replace(child, lambda text: None) for _ in range(restarts + 1)]
    assert answers == [True] * restarts + [goes_on] and len(started) == restarts


@pytest.mark.parametrize("is_ending", [False, True])
@pytest.mark.parametrize("signals", [[], [signal.SIGTERM]])
def test_a_stopped_server_returns_without_limit_while_the_job_goes_on(tmp_path, signals, is_ending):
    made, started = make_service(tmp_path, ServicePlan("127.0.0.1:7", is_shared=True), signals)
    child, stops = make_daemon("s0", 0), service.MAX_RESTARTS + 1
    assert made.is_replaceable(child)
    assert all(made.replace(child, lambda text: None, is_ending) for _ in range(stops))
    assert len(started) == (0 if signals or is_ending else stops)


def test_a_finished_relay_returns_and_may_then_outlive_its_coordinator(tmp_path, monkeypatch):
    monkeypatch.setattr(service, "RELAY_PAUSE", -1.0)
    made, started = make_service(tmp_path, ServicePlan("127.0.0.1:7"))
    assert made.replace(relay := make_daemon("relay", 0), print)
    made.tick()
    assert made.replace(make_daemon("relay", 3), print) and started == [relay]
    assert not made.is_replaceable(make_daemon("s0", 1))  # --max-restarts counts these

"""When a preempted rank stops, and who stops with it."""

import signal
import time
from contextlib import suppress
from types import SimpleNamespace

import pytest

from gradsum import config
from gradsum.proto.plans import Fence
from gradsum.settings.node_files import TERMINATING
from gradsum.worker.protocol.drain import find_last_leavers
from gradsum.worker.session import drain
from gradsum.worker.session.save_report import SaveReport
from gradsum.worker.session.session import Session
from tests.worker.network.messages import PLAN


@pytest.fixture
def session(unused_address, tmp_path):
    settings = {"coordinator": unused_address, "node": str(tmp_path), "launcher": "a"}
    session = Session(config.load(settings, {}))
    session.job.adopt(PLAN)
    session.protocol.welcome = SimpleNamespace(least=1)
    former = signal.getsignal(signal.SIGTERM)
    yield session
    signal.signal(signal.SIGTERM, former)


@pytest.mark.parametrize(("least", "size", "last"), [(2, 2, []), (3, 2, [2, 3]), (3, 1, [])])
def test_a_drain_ends_the_job_only_below_its_minimum(least, size, last):
    assert find_last_leavers({rank: rank == 3 for rank in range(4)}, least, size) == last


def test_a_rank_with_long_steps_stays_for_an_announced_fence(session):
    session.loop()
    session.leave_soon()
    session.job.step_gate.announce(Fence(1, 1, 2))
    session.drain.stop_if_due(time.monotonic() + 20, 0, told=True, waited=False)
    session.job.step_gate.open(1)
    with pytest.raises(SystemExit):
        session.drain.stop_if_due(time.monotonic() + 20, 0, told=True, waited=False)


@pytest.mark.parametrize("saves", [False, True])
def test_the_handler_of_a_script_runs_once_and_its_rank_is_drained(session, tmp_path, saves):
    calls = []
    signal.signal(signal.SIGTERM, lambda *_: calls.append(1))
    session.loop()
    session.drain.saves = saves
    signal.raise_signal(signal.SIGTERM)
    session.drain.watch_signals()
    assert (bool(calls), session.job.step_gate.is_asked) == (not saves, saves)
    assert not session.drain.is_echo()
    (tmp_path / TERMINATING).write_text("0")
    session.drain.watch_signals()
    session.drain.stop_saving()
    assert calls == [1] and session.job.step_gate.is_asked and session.drain.is_echo()


@pytest.mark.parametrize(("grace", "step", "due"), [(120, 1, 113), (120, 10, 90), (10, 1, 6)])
def test_a_script_with_a_handler_keeps_most_of_a_long_grace(
    session, tmp_path, monkeypatch, grace, step, due
):
    now = 0
    monkeypatch.setattr(drain, "time", SimpleNamespace(monotonic=lambda: now))
    signal.signal(signal.SIGTERM, lambda *_: None)
    session.loop()
    (tmp_path / TERMINATING).write_text(str(grace))
    signal.raise_signal(signal.SIGTERM)
    while not session.job.step_gate.is_asked and now < grace:
        now += step
        session.drain.watch_signals()
    assert now == due


@pytest.mark.parametrize(("saves", "due"), [(False, 6), (True, 0)])
def test_a_script_with_a_handler_is_warned_only_when_it_misses_its_deadline(
    session, tmp_path, monkeypatch, saves, due
):
    now, warnings = 0, []
    monkeypatch.setattr(drain, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(drain._LOG, "warning", lambda text, *args: warnings.append(text % args))
    signal.signal(signal.SIGTERM, lambda *_: None)
    session.loop()
    session.drain.saves = saves
    for _ in range(4):
        session.pass_fence_point()
    assert not warnings
    (tmp_path / TERMINATING).write_text("10")
    signal.raise_signal(signal.SIGTERM)
    while not session.job.step_gate.is_asked and now < 10:
        now += 1
        session.drain.watch_signals()
    assert session.job.step_gate.is_asked and now == due
    assert ["still trains 6 s after" in each for each in warnings] == ([] if saves else [True])
    assert all("raise the launcher's --grace" in each for each in warnings)


@pytest.mark.parametrize("error", [None, OSError("No space left on device")])
def test_sigterm_does_not_end_a_fixed_job_with_unsaved_steps(session, monkeypatch, error):
    report = SaveReport()
    monkeypatch.setattr(drain, "save_report", report)
    report.record_step(7, 5)
    session.drain.saves = True
    assert session.drain.defer_exit()
    with suppress(OSError):
        try:
            if error is not None:
                raise error
        finally:
            session.drain.end_loop()  # which must not replace the error with SystemExit
    assert report.has_unsaved_steps
    assert ("No space" in report._note.failure) == (error is not None)


def test_a_rank_that_is_released_with_its_node_counts_as_leaving(session, monkeypatch):
    """Otherwise the launcher of a leader takes its exit for the end of the job."""
    report = SaveReport()
    monkeypatch.setattr(drain, "save_report", report)
    report.record_training()
    session.protocol.gone = True
    with pytest.raises(SystemExit):
        session.check()
    assert report._note.has_left
    assert not report.has_unsaved_steps

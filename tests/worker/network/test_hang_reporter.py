"""A worker reads its stack only when asked, and adds the awaited place to its errors."""

from __future__ import annotations

import time
from unittest.mock import Mock

import pytest

from gradsum import errors
from gradsum.errors import PeerLost, StallTimeout
from gradsum.proto.hang_reports import ASK_PLACE, CALL_WAIT, PLACE, Notice, read_place
from gradsum.worker.network import hang_reporter
from gradsum.worker.network.hang_reporter import HangReporter
from gradsum.worker.network.job_state import JobState

AWAITED = "rank 2 on gpu3, which is in load_batch (ddp.py:4)"


@pytest.fixture
def job(monkeypatch: pytest.MonkeyPatch) -> JobState:
    monkeypatch.setattr(errors, "_observers", [])
    return JobState(Mock(welcome=None))


def make_reporter(job: JobState) -> HangReporter:
    return HangReporter(job, Mock(welcome=Mock(heartbeat=100.0)), stall_warning=5.0)


def test_the_stack_is_walked_only_while_the_coordinator_asks(
    job: JobState, monkeypatch: pytest.MonkeyPatch
) -> None:
    walk = Mock(wraps=hang_reporter.list_frames)
    monkeypatch.setattr(hang_reporter, "list_frames", walk)
    reporter, now = make_reporter(job), time.monotonic()
    assert reporter.describe(now + 100) == {}
    assert not walk.called
    reporter.receive(ASK_PLACE, now)
    place = read_place(reporter.describe(now)[PLACE])
    assert place is not None
    assert reporter.describe(now + 1000) == {}
    assert walk.call_count == 1


def test_a_block_is_reported_only_while_it_waits(job: JobState) -> None:
    reporter = make_reporter(job)
    with job.hangs.watch_block("a meeting", (2, 3)):
        job.hangs.check_watched(time.monotonic() + 5)
    wait = job.hangs.find_wait(time.monotonic() - 100)
    assert wait is not None
    assert (wait.what, wait.ranks, wait.is_exact) == ("a meeting", (2, 3), False)
    assert CALL_WAIT not in reporter.describe(time.monotonic() + 100)


def test_errors_name_the_place_once_and_only_during_the_wait(job: JobState) -> None:
    reporter = make_reporter(job)
    reporter.receive(Notice(3, AWAITED).encode(), time.monotonic())
    assert str(StallTimeout("late").renew()) == f"late; the job waits for {AWAITED}"
    assert str(job.hangs.explain_end(PeerLost("lost", hint="see")).renew()).endswith(AWAITED)
    reporter.receive(Notice(0, "").encode(), time.monotonic())
    assert str(StallTimeout("late")) == "late"


def test_each_wait_gets_one_warning(job: JobState, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hang_reporter, "log", log := Mock())
    reporter = make_reporter(job)
    for seconds in (3, 6, 7, 60, 2, 8, 9):
        reporter.receive(Notice(seconds, AWAITED).encode(), time.monotonic())
    assert [call.args[1] for call in log.warning.call_args_list] == [6, 8]

"""Whether a worker that has received SIGTERM reports its training as done."""

import logging
from unittest.mock import Mock

import pytest

from gradsum.scheduler.coordinator.members.preemption import DONE
from gradsum.settings.table import Settings
from gradsum.worker.session.drain import Drain


@pytest.mark.parametrize(
    ("events", "is_done", "warns"),
    [
        ("begin unhandled end", True, False),
        ("begin end unhandled", True, False),
        ("begin end begin unhandled end", True, False),
        ("begin signal end", False, True),
        ("begin end signal", False, True),
        ("begin signal end begin end", True, False),
        ("begin signal", False, False),
        ("begin signal disable", False, False),
        ("begin signal end begin", False, False),
        ("begin end begin signal end", False, True),
    ],
)
def test_only_complete_loops_are_done(monkeypatch, events, is_done, warns):
    monkeypatch.setattr(logging.getLogger("gradsum.worker"), "warning", warning := Mock())
    job = Mock(notes={}, elastic=False, is_signaled=False)
    drain = Drain(job, Mock(), Settings())
    calls = {
        "begin": drain.watch_signals,
        "signal": lambda: drain.defer_handler(Mock()),
        "unhandled": drain.record_signal,
        "end": lambda: drain.end_loop(is_complete=True),
        "disable": drain.end_loop,
    }
    for event in events.split():
        calls[event]()
    drain.close()
    assert (DONE in job.notes, warning.called) == (is_done, warns)

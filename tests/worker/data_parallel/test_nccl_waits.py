"""A call of NCCL that does not complete is reported, so that the job can name the late rank."""

import time
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

from gradsum.settings.table import Settings
from gradsum.worker.data_parallel.backend import stalls
from gradsum.worker.data_parallel.backend.open_calls import OpenCall, OpenCalls
from gradsum.worker.hang_notes import HangNotes


def test_only_an_old_call_that_has_not_completed_is_a_wait(monkeypatch):
    monkeypatch.setattr(stalls, "set_thread_device", Mock())
    session = SimpleNamespace(settings=Settings(), hangs=HangNotes(), check=Mock())
    calls, timeout = OpenCalls((0, 1, 2), 0), Mock(timeout=timedelta(seconds=600))
    monitor = stalls.StallMonitor(session, Mock(), calls, timeout, is_strict=False)
    call = OpenCall("broadcast", calls.peers, None)
    call.number, call.is_nccl = 0, True
    call.has_succeeded = Mock(return_value=False)
    calls.add_ordered(call)

    monitor._note_nccl_wait(call.since + 1)
    assert not call.has_succeeded.called
    before = time.monotonic()
    monitor._note_nccl_wait(call.since + 70)
    assert session.hangs.find_wait(before) == (70, "broadcast on NCCL", (1, 2), False)
    call.has_succeeded.return_value = True
    for seconds in 71, 72:
        monitor._note_nccl_wait(call.since + seconds)
    assert call.has_succeeded.call_count == 2
    monitor.stop()

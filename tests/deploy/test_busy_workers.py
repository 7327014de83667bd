"""When ``gradsum run`` delays torchrun's stop of the workers."""

import os
import signal
from types import SimpleNamespace

import pytest

from gradsum.deploy.torchrun import busy_workers


@pytest.mark.parametrize(
    ("markers", "args", "waits"),
    [
        ("stranded idle-1", (), True),
        ("stranded idle-0", (), False),
        ("stranded", (signal.SIGTERM,), False),
        ("", (), False),
    ],
)
def test_only_a_busy_worker_beside_a_stranded_one_is_awaited(
    tmp_path, monkeypatch, markers, args, waits
):
    monkeypatch.setenv("GRADSUM_NODE", str(tmp_path))
    monkeypatch.setattr(busy_workers, "LIMIT", 0.01)
    for name in markers.split():
        (tmp_path / name).touch()
    context, notes, closed = SimpleNamespace(pids=lambda: {0: os.getpid()}), [], []
    busy_workers.close_when_idle(notes.append, lambda *given: closed.append(given), context, *args)
    assert bool(notes) == waits and closed == [(context, *args)]

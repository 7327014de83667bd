"""When ``gradsum run`` delays torchrun's stop of the workers."""

import os

import pytest

from gradsum.deploy.run import busy_workers


@pytest.mark.parametrize(
    ("markers", "waits"),
    [("stranded busy-{}", 1), ("stranded busy-99999999", 0), ("stranded", 0), ("busy-{}", 0)],
)
def test_only_a_busy_worker_beside_a_stranded_one_is_awaited(tmp_path, monkeypatch, markers, waits):
    monkeypatch.setenv("GRADSUM_NODE", str(tmp_path))
    monkeypatch.setattr(busy_workers, "LIMIT", 0.01)
    for name in markers.format(os.getpid()).split():
        (tmp_path / name).touch()
    notes = []
    count = busy_workers.wait_for_busy_workers(lambda: 3, notes.append)
    assert [count(), count()] == [3, 3] and len(notes) == waits

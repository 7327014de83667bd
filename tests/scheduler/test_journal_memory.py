"""A launcher's journal, which is a memfd."""

import os
from pathlib import Path

import pytest

from gradsum.errors import ConfigError
from gradsum.proto.shm import memfd
from gradsum.scheduler.coordinator.journal.file import JournalFile
from gradsum.scheduler.coordinator.journal.memory import MemoryLog
from gradsum.scheduler.coordinator.members.durable_state import Service


@pytest.fixture
def path():
    made = Path(memfd.create_path())
    yield made
    os.close(int(made.name))


def test_the_next_coordinator_resumes_and_compaction_bounds_the_memory(path):
    for start in range(50):
        journal = JournalFile(path)
        assert start == 0 or journal.durable.service.holder == f"pid {start - 1}"
        with pytest.raises(ConfigError, match="in use"):
            JournalFile(path)
        journal.compact_if_due(0.0)
        journal.append(Service("c0ffee", 2, 1, f"pid {start}"))
        journal.flush()
        journal.close()
        assert not journal.failure and path.stat().st_size < 500


@pytest.mark.parametrize("writes", range(12))
def test_a_change_is_whole_or_absent_wherever_its_process_is_killed(path, monkeypatch, writes):
    file, pwrite, left = int(path.name), os.pwrite, iter(range(writes))

    def write_or_die(file, data, offset):
        if next(left, None) is None:
            raise KeyboardInterrupt
        return pwrite(file, data, offset)

    monkeypatch.setattr(os, "pwrite", write_or_die)
    log, expected = MemoryLog(file), b""
    with pytest.raises(KeyboardInterrupt):
        for data in b"first", b"the second", b"3", b"a much longer fourth":
            log.replace(data)
            expected = data
            log.append(b"+")
            expected += b"+"
    assert MemoryLog(file).read() == expected

"""The journal on a disk: one holder, failures that pass, a file that stays short."""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path
from typing import Any

import pytest

from gradsum.errors import ConfigError
from gradsum.proto.control import Failed, Leave, Register, StatusQuery, StatusReply
from gradsum.proto.plans import Go
from gradsum.scheduler.coordinator.core import CoordinatorCore
from gradsum.scheduler.coordinator.job_phases import JobPhase
from gradsum.scheduler.coordinator.journal import file
from gradsum.scheduler.coordinator.journal.file import JournalFile
from gradsum.scheduler.coordinator.journaled_core import (
    JournaledCore,
    read_coordinator_id,
    require_same_size,
)
from gradsum.scheduler.coordinator.members.events import Action, Event

from .driver import CoreDriver, hello, spec


class OnDisk(CoreDriver):
    """A driver whose core writes a journal as the coordinator process does."""

    def __init__(self, path: Path, workers: int = 2, servers: int = 1, **config: Any) -> None:
        super().__init__(workers, servers, **config)
        self.path = path
        self.open()

    def open(self) -> None:
        """A coordinator process on this journal starts."""
        self.file = JournalFile(self.path)
        require_same_size(self.file.durable, self.config)
        name = read_coordinator_id(self.file) or "c0ffee"
        self.core = CoordinatorCore(self.config, name, lambda: os.urandom(16))
        self.scribe = JournaledCore(self.core, self.file, "pid 77 on node-3", self.now)

    def take(self, event: Event) -> list[Action]:
        return self.scribe.step(event, self.now)

    def restart(self) -> None:
        """The process is killed, and another takes its place."""
        self.clear()
        self.file.close()
        self.now += 1.0
        self.open()

    @property
    def everybody(self) -> tuple[bytes, ...]:
        return (*self.server_peers, *self.worker_peers)


class Disk:
    """Fails as it is told."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.error = 0
        self._write = file._write
        patch.setattr(file, "_write", self.write)

    def write(self, file: int, data: bytes) -> int:
        """When the disk is full a part arrives; when fsync fails nobody knows what did."""
        if self.error:
            self._write(file, data[: len(data) // 2])
            raise OSError(self.error, os.strerror(self.error))
        return self._write(file, data)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    return Disk(monkeypatch)


def test_a_job_goes_on_from_the_file(tmp_path: Path) -> None:
    driver = OnDisk(tmp_path / "journal")
    driver.start()
    assert driver.register(b"w0", 1, spec("a", 2)) == (0,)
    driver.restart()
    assert driver.core.phase is JobPhase.RUNNING
    assert driver.core.name == "c0ffee"
    driver.wait(1.0, beat=driver.everybody)
    driver.acknowledge()
    assert driver.last(b"w1", Go).plan.epoch == 1
    assert driver.register(b"w1", 1, spec("b", 2), spec("a", 2)) == (1, 0)


def test_it_holds_tokens_and_nobody_else_may_read_it(tmp_path: Path) -> None:
    driver = OnDisk(tmp_path / "journal")
    driver.start()
    assert driver.tokens[b"w0"] in driver.path.read_bytes()
    assert stat.S_IMODE(driver.path.stat().st_mode) == 0o600
    assert [path.name for path in tmp_path.iterdir()] == ["journal"]


def test_a_second_coordinator_is_refused_with_the_name_of_the_first(tmp_path: Path) -> None:
    driver = OnDisk(tmp_path / "journal")
    driver.start()
    with pytest.raises(ConfigError, match=r"journal .*/journal: it is in use by pid 77 on node-3"):
        JournalFile(driver.path)
    driver.file.close()
    JournalFile(driver.path).close()


@pytest.mark.parametrize("error", [errno.ENOSPC, errno.EIO])
def test_a_failing_disk_stops_new_names_only_until_it_works(
    tmp_path: Path, disk: Disk, error: int
) -> None:
    driver = OnDisk(tmp_path / "journal", workers=3, min_workers=1)
    driver.start()
    driver.register(b"w0", 1, spec("a", 2))
    disk.error = error
    driver.send(b"w0", Register(2, "", (spec("b", 2),)))
    failed = driver.last(b"w0", Failed)
    assert (failed.req, failed.tensor) == (2, "b")
    assert os.strerror(error) in failed.message
    assert driver.register(b"w1", 1, spec("a", 2)) == (0,), "that name is on disk"
    driver.send(b"w2", Leave("SIGTERM"))
    driver.acknowledge()
    assert driver.last(b"w0", Go).plan.epoch == 2, "training goes on"
    driver.send(b"x", StatusQuery(1))
    assert driver.last(b"x", StatusReply).status["unkept"] == os.strerror(error)
    disk.error = 0
    driver.wait(1.5, beat=(b"s0", b"w0", b"w1"))
    assert driver.register(b"w0", 3, spec("b", 2)) == (1,)
    driver.send(b"x", StatusQuery(2))
    assert driver.last(b"x", StatusReply).status["unkept"] == ""
    driver.restart()
    driver.wait(1.0, beat=(b"s0", b"w0", b"w1"))
    driver.acknowledge()
    assert driver.last(b"w0", Go).plan.epoch == 2, "what changed meanwhile is known"
    assert driver.register(b"w1", 2, spec("b", 2), spec("c", 2)) == (1, 2)


def test_a_crash_while_the_disk_fails_leaves_what_was_complete(tmp_path: Path, disk: Disk) -> None:
    driver = OnDisk(tmp_path / "journal")
    driver.start()
    driver.register(b"w0", 1, spec("a", 2))
    disk.error = errno.ENOSPC
    driver.send(b"w0", Register(2, "", (spec("b", 2),)))
    disk.error = 0
    driver.restart()
    driver.wait(1.0, beat=driver.everybody)
    assert driver.register(b"w1", 1, spec("c", 2)) == (1,)


def test_the_file_is_written_anew_when_it_grows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file, "SLACK", 20_000)
    driver = OnDisk(tmp_path / "journal", workers=1)
    largest = 0
    for job in range(12):
        peer = b"job%d" % job
        driver.send(peer, hello("worker", 0, pid=500 + job))
        if not job:
            driver.send(b"s0", hello("server", 0))
        driver.acknowledge()
        specs = [spec(f"{job}.{'x' * 200}.{i}", 2) for i in range(20)]
        driver.register(peer, 1, *specs)
        largest = max(largest, driver.path.stat().st_size)
        driver.send(peer, Leave("done"))
        driver.wait(1.0, beat=(b"s0",))
    assert 20_000 < largest < 40_000
    driver.restart()
    assert not driver.file.durable.named
    assert driver.file.durable.highest.epoch == 12


def test_a_job_goes_on_with_the_numbers_it_was_started_with_only(tmp_path: Path) -> None:
    driver = OnDisk(tmp_path / "journal", workers=2)
    driver.start()
    driver.file.close()
    with pytest.raises(ConfigError, match="job 'job' of a coordinator with --workers 2 --servers"):
        OnDisk(driver.path, workers=3)


def test_an_idle_service_may_change_its_numbers(tmp_path: Path) -> None:
    driver = OnDisk(tmp_path / "journal", workers=2, servers=2)
    driver.start()
    for peer in driver.worker_peers:
        driver.send(peer, Leave("done"))
    driver.file.close()
    other = OnDisk(driver.path, workers=1, servers=1)
    other.start()
    assert other.core.phase is JobPhase.RUNNING


def test_a_file_that_is_no_journal_is_named(tmp_path: Path) -> None:
    path = tmp_path / "notes"
    path.write_text("buy milk\n")
    with pytest.raises(ConfigError, match=r"journal .*/notes: it is not a journal"):
        JournalFile(path)
    assert path.read_text() == "buy milk\n"
    with pytest.raises(ConfigError, match="No such file or directory"):
        JournalFile(tmp_path / "no" / "journal")

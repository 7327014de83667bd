"""The journals that a coordinator keeps without ``--journal``."""

import errno
import os
import shutil
import stat
import time
from pathlib import Path

import pytest

from gradsum.proto.control import Leave
from gradsum.scheduler.coordinator.journal.default import MAX_AGE, DefaultJournals, find_folder
from gradsum.scheduler.coordinator.journal.encoding import HEAD
from gradsum.scheduler.coordinator.journaled_core import JournaledCore

from .driver import CoreDriver, spec
from .service_driver import ServiceDriver


class Coordinator(CoreDriver):
    def __init__(self, journals):
        super().__init__()
        self.journals = journals
        file = journals.open(journals.path)
        self._step = self.core.step
        if file is not None:
            self._step = JournaledCore(self.core, file, "the test", self.now).step
        journals.try_writing()

    def take(self, event):
        return self._step(event, self.now)


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "state/journals"


@pytest.fixture
def open_journals(folder):
    made = []

    def create(command="command", place="place", wall_time=None):
        made.append(DefaultJournals(folder, command, place, wall_time or time.time()))
        return made[-1]

    yield create
    for journals in made:
        journals.close()


@pytest.fixture
def crashed(open_journals):
    """A coordinator that was killed during a job."""
    first = Coordinator(open_journals())
    first.start()
    first.journals.close()
    return first


def fail_with(number):
    def fail(*args, **options):
        raise OSError(number, os.strerror(number))

    return fail


def test_the_folder_follows_systemd_then_xdg_then_the_home(tmp_path):
    env = {"STATE_DIRECTORY": "/a:/b", "XDG_STATE_HOME": "/c", "HOME": str(tmp_path)}
    assert find_folder(env) == Path("/a/journals")
    del env["STATE_DIRECTORY"]
    assert find_folder(env) == Path("/c/gradsum/journals")
    env["XDG_STATE_HOME"] = "relative"
    assert find_folder(env) == tmp_path / ".local/state/gradsum/journals"
    assert find_folder({"HOME": str(tmp_path / "missing")}) is None
    assert find_folder({}) is None


def test_a_private_file_exists_only_as_long_as_its_job(open_journals, folder):
    coordinator = Coordinator(open_journals())
    for _ in range(2):
        assert not list(folder.iterdir())
        coordinator.start()
        (file,) = folder.iterdir()
        modes = [stat.S_IMODE(path.stat().st_mode) for path in (file, folder, folder.parent)]
        assert modes == [0o600, 0o700, 0o700]
        for peer in coordinator.worker_peers:
            coordinator.send(peer, Leave("done"))
    assert not list(folder.iterdir())


def test_the_same_command_resumes_the_job(crashed, open_journals):
    assert Coordinator(open_journals()).core.members.holds(crashed.tokens[b"w0"])


def test_another_command_starts_afresh_and_removes_the_journal(crashed, open_journals, folder):
    assert Coordinator(open_journals(command="other")).core.members.job is None
    assert not list(folder.iterdir())


def test_a_twin_leaves_the_journal_alone(crashed, open_journals):
    twin = Coordinator(open_journals(place="other"))
    assert twin.core.members.job is None
    assert not twin.journals.adopt(b"unknown")
    assert Coordinator(open_journals()).core.members.job == "job"
    assert not twin.journals.adopt(crashed.tokens[b"w0"]), "its coordinator is alive"


def test_a_token_proves_that_the_journal_of_another_place_is_the_own(crashed, open_journals):
    rebooted = Coordinator(open_journals(place="other"))
    assert rebooted.journals.adopt(crashed.tokens[b"s0"])
    rebooted.journals.close()
    assert Coordinator(open_journals(place="other")).core.members.job == "job"
    assert not crashed.journals.path.exists()


def test_only_old_journals_of_other_places_are_removed(crashed, open_journals):
    open_journals(place="other", wall_time=time.time() + MAX_AGE / 2)
    assert crashed.journals.path.exists()
    open_journals(place="other", wall_time=time.time() + 2 * MAX_AGE)
    assert not crashed.journals.path.exists()


@pytest.mark.parametrize("damage", ["newer", "flipped"])
def test_a_damaged_journal_is_replaced(crashed, open_journals, caplog, damage):
    data = bytearray(crashed.journals.path.read_bytes())
    data[len(HEAD) - 2 if damage == "newer" else len(HEAD) + 20] += 1
    crashed.journals.path.write_bytes(data)
    second = Coordinator(open_journals())
    assert second.core.members.job is None
    (message,) = caplog.messages
    assert "is not resumed" in message
    second.start()
    assert second.journals.path.exists()


def test_a_job_runs_without_a_usable_folder(open_journals, folder, caplog):
    folder.parent.write_text("no directory")
    coordinator = Coordinator(open_journals())
    coordinator.start()
    assert coordinator.register(b"w0", 1, spec("w", 4)) == (0,)
    (message,) = caplog.messages
    assert "continues without a journal" in message


@pytest.mark.parametrize("broken", [[], ["unlink"], ["unlink", "ftruncate"]])
def test_a_journal_that_has_missed_a_write_is_never_resumed(open_journals, caplog, broken):
    first = Coordinator(open_journals())
    first.start()
    with pytest.MonkeyPatch.context() as patch:
        for name in "fsync", *broken:
            patch.setattr(os, name, fail_with(errno.EROFS))
        assert first.register(b"w0", 1, spec("a", 4)) == (0,)
        assert first.register(b"w0", 2, spec("b", 4)) == (1,)
    if "ftruncate" in broken:
        first.wait(2, beat=(b"w0", b"w1", b"s0"))
    assert not first.journals.path.exists() or not first.journals.path.stat().st_size
    first.journals.close()
    assert Coordinator(open_journals()).core.members.job is None
    (message,) = caplog.messages
    assert "continues without a journal" in message


def test_a_journal_that_somebody_removes_is_written_again(open_journals, folder):
    first = Coordinator(open_journals())
    first.start()
    shutil.rmtree(folder.parent)
    first.wait(2, beat=(b"w0", b"w1", b"s0"))
    first.journals.close()
    assert Coordinator(open_journals()).core.members.job == "job"


def start_service(journals):
    service = ServiceDriver(3)
    service.maker = service.maker._replace(journal=journals.path, files=journals)
    service.open()
    return service


def test_a_service_resumes_its_jobs_and_outlasts_a_full_disk(open_journals, folder, monkeypatch):
    first = start_service(journals := open_journals())
    for number, job in enumerate("ab"):
        first.server(number)
        first.run(job)
    journals.close()
    journals = open_journals()
    assert journals.read_coordinator_id() == "c0ffee"
    second = start_service(journals)
    assert {hosted.job for hosted in second.core.active} == {"a", "b"}
    monkeypatch.setattr(os, "fsync", fail_with(errno.ENOSPC))
    second.server(2)
    second.run("c")
    assert second.register(b"c0", 1, spec("w", 4)) == (0,)
    assert not list(folder.iterdir())

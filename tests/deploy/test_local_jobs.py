"""The user's job on this machine is found without an option."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest

from gradsum.config import load
from gradsum.deploy.service.job_note import JobAnnouncer
from gradsum.deploy.service.local_jobs import ADDRESS, PREFIX, find_job, find_service
from gradsum.deploy.service.temp_directory import scratch
from gradsum.errors import ConfigError
from gradsum.system.summary_notes import Topic, add_notes


@pytest.fixture(autouse=True)
def _own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def test_the_only_job_is_meant() -> None:
    with scratch(PREFIX) as folder, scratch(PREFIX):  # the second one has no coordinator yet
        (folder / ADDRESS).write_text("127.0.0.1:7\n")
        assert find_job(load({}, {}))[0].coordinator == "127.0.0.1:7"
        named = load({"coordinator": "h:1"}, {})
        assert find_job(named)[0] is named


def test_of_several_jobs_the_user_chooses() -> None:
    with scratch(PREFIX) as one, scratch(PREFIX) as two:
        (one / ADDRESS).write_text("127.0.0.1:7")
        (two / ADDRESS).write_text("127.0.0.1:8")
        with pytest.raises(ConfigError, match="2 of your jobs .* 127.0.0.1:7, .* 127.0.0.1:8"):
            find_job(load({}, {}))


def test_a_job_that_was_killed_is_not_asked(tmp_path: Path) -> None:
    left = tmp_path / f"{PREFIX}left"
    left.mkdir()
    (left / "lock").touch()
    (left / ADDRESS).write_text("127.0.0.1:7")
    with pytest.raises(ConfigError, match="not set: coordinator"):
        find_job(load({}, {}))


def test_a_job_that_is_starting_is_awaited(monkeypatch: pytest.MonkeyPatch) -> None:
    with scratch(PREFIX) as folder:
        monkeypatch.setattr("time.sleep", lambda _: (folder / ADDRESS).write_text("127.0.0.1:7"))
        assert find_job(load({}, {}), wait=30.0)[0].coordinator == "127.0.0.1:7"


def test_a_slow_launcher_is_awaited_beyond_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    with scratch(PREFIX) as folder:
        monkeypatch.setattr("time.sleep", lambda _: (folder / ADDRESS).write_text("127.0.0.1:7"))
        assert find_job(load({}, {}), wait=1e-9)[0].coordinator == "127.0.0.1:7"
        (folder / ADDRESS).unlink()
        os.utime(folder, (0, 0))  # as of a launcher that uses a service
        with pytest.raises(ConfigError, match="found no job of yours"):
            find_job(load({}, {}), wait=1e-9)


def announce(folder: Path, address: str, name: str = "", **flags: object) -> list[str]:
    """Leave the notes of a launcher and its workers, and return what the launcher prints."""
    printed: list[str] = []
    announcer = JobAnnouncer(folder, load(flags, {}), printed.append)
    announcer.record_start(address)
    if name:
        add_notes(str(folder), Topic.JOB, f"c0ffee {name}")
    announcer.poll(folder)
    announcer.poll(folder)
    return printed


def test_a_job_on_a_shared_service_is_asked_for_by_its_name_with_its_keys(tmp_path: Path) -> None:
    with scratch(PREFIX) as folder, scratch(PREFIX) as second_launcher:
        printed = announce(folder, "h:1", "default-634b8310", keys=str(tmp_path))
        announce(second_launcher, "10.0.0.5:1", "default-634b8310", keys=str(tmp_path))
        assert printed == ["the job's name is 'default-634b8310'"]
        settings, job = find_job(load({}, {}))
        assert (job, settings.keys) == ("default-634b8310", str(tmp_path))
        assert find_job(load({"keys": "/admin"}, {}))[0].keys == "/admin"
        with pytest.raises(ConfigError, match="is named 'default': default-634b8310 at "):
            find_job(load({}, {}), "default")


def test_a_job_without_a_name_is_not_confused_with_others_on_its_service() -> None:
    with scratch(PREFIX) as folder:
        assert announce(folder, "h:1") == []
        with pytest.raises(ConfigError, match="has not started yet"):
            find_job(load({}, {}))
        assert find_service(load({}, {})).coordinator == "h:1"


def test_a_name_chooses_among_several_jobs() -> None:
    with scratch(PREFIX) as one, scratch(PREFIX) as two:
        announce(one, "h:1", "a")
        announce(two, "h:1", "b")
        with pytest.raises(ConfigError, match="2 of your jobs .*: a at h:1, b at h:1"):
            find_job(load({}, {}))
        assert find_job(load({}, {}), "b")[1] == "b"
        assert find_service(load({}, {})).coordinator == "h:1"


def test_the_job_of_another_user_is_not_found(monkeypatch: pytest.MonkeyPatch) -> None:
    with scratch(PREFIX) as folder:
        announce(folder, "h:1", "a")
        other = os.getuid() + 1
        monkeypatch.setattr(os, "getuid", lambda: other)
        with pytest.raises(ConfigError, match="found no job of yours"):
            find_job(load({}, {}))

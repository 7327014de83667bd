"""Flight records: bounds, files that are whole, private and few, no failure of its own."""

from __future__ import annotations

import json
import os
import stat
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from gradsum.errors import ConfigError
from gradsum.tracing.flight import Round, Waiting
from gradsum.tracing.recorder import (
    EVENTS,
    MAX_FILES,
    STALL_INTERVAL,
    WRITE_TIMEOUT,
    FlightRecorder,
    default_folder,
)
from tests.support import PROCESS_LIMIT

ABOUT: dict[str, Any] = {"coordinator": "c", "job": "j", "epoch": 3, "members": ((0, 7), (1, 8))}


@pytest.fixture(autouse=True)
def _wait_for_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gradsum.tracing.recorder.WRITE_TIMEOUT", 60.0)


def written(recorder: FlightRecorder, **about: Any) -> list[dict[str, Any]]:
    """The lines of the file that it writes."""
    recorder.write("why", 1, lambda: ABOUT | about, lambda key: f"tensor{key}")
    folder = recorder._folder or default_folder()
    newest = max(folder.iterdir(), key=lambda path: path.stat().st_mtime)
    return [json.loads(line) for line in newest.read_text(encoding="utf-8").splitlines()]


def test_the_newest_events_are_kept_and_named(tmp_path: Path) -> None:
    recorder = FlightRecorder("worker", str(tmp_path))
    before = time.monotonic()
    for version in range(EVENTS + 10):
        recorder.note("push", 4, 2, version, 0)
    recorder.note("left", text="ranks [3]")
    head, *events = written(recorder)
    assert (head["events"], len(events)) == (EVENTS, EVENTS)
    assert [e["version"] for e in (events[0], events[-2])] == [11, EVENTS + 9]
    last = events[-2]
    assert before <= last.pop("at") <= head["at"]
    assert last == {
        "kind": "push",
        "key": 4,
        "slice": 2,
        "version": EVENTS + 9,
        "peer": 0,
        "tensor": "tensor4",
    }
    assert {k: v for k, v in events[-1].items() if k != "at"} == {
        "kind": "left",
        "text": "ranks [3]",
    }


def test_the_first_line_says_who_when_why_and_what_is_open(tmp_path: Path) -> None:
    waiting = Waiting("fc.weight", 17, 1.5, (2,), 4, {"await": 3}, ())
    round_ = Round(4, "fc.weight", 17, (2,), 3)
    (head,) = written(FlightRecorder("worker", str(tmp_path)), waiting=(waiting,), rounds=(round_,))
    assert (head["role"], head["number"], head["reason"], head["pid"]) == (
        "worker",
        1,
        "why",
        os.getpid(),
    )
    assert abs(head["wall"] - time.time()) < 60 > abs(head["at"] - time.monotonic())
    assert head["waiting"] == [json.loads(json.dumps(waiting._asdict()))]
    assert head["rounds"] == [json.loads(json.dumps(round_._asdict()))]


def test_it_says_where_other_threads_are(tmp_path: Path) -> None:
    here, go = threading.Event(), threading.Event()

    def stuck_in_evaluation() -> None:
        here.set()
        go.wait(20)

    thread = threading.Thread(target=stuck_in_evaluation, name="training")
    thread.start()
    here.wait(20)
    try:
        (head,) = written(FlightRecorder("worker", str(tmp_path)))
    finally:
        go.set()
        thread.join(20)
    assert any(" stuck_in_evaluation" in frame for frame in head["threads"]["training"])
    assert "MainThread" not in head["threads"], "it is the one that writes"


def test_a_process_has_one_file_for_its_owner_only_and_speaks_of_it_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "gradsum.flight")
    recorder = FlightRecorder("server", str(tmp_path / "new" / "folder"))
    written(recorder)
    recorder.note("reset")
    assert written(recorder)[1]["kind"] == "reset"
    (path,) = (tmp_path / "new" / "folder").iterdir()
    assert path.name.startswith("server-1-")
    assert caplog.text.count("flight record written") == 1
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_folder_that_cannot_be_written_is_refused_at_the_start(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError) as caught:
        FlightRecorder("worker", str(tmp_path / "file"))
    assert str(tmp_path / "file") in caught.value.message
    assert "GRADSUM_FLIGHT" in (caught.value.hint or "")


@pytest.fixture
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The system's temporary folder."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


def test_without_the_setting_files_go_to_a_folder_of_this_user_and_stay_few(
    temporary: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorder = FlightRecorder("worker", None)
    assert not list(temporary.iterdir()), "nothing is made unless there is something to write"
    written(recorder)
    (folder,) = temporary.iterdir()
    assert folder == default_folder()
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    for age in range(MAX_FILES + 5):
        old = folder / f"worker-0-old-{age}.jsonl"
        old.write_text("")
        os.utime(old, (1000 - age, 1000 - age))
    written(recorder)
    left = {path.name for path in folder.iterdir()}
    assert len(left) == MAX_FILES
    assert "worker-0-old-0.jsonl" in left
    assert f"worker-0-old-{MAX_FILES + 4}.jsonl" not in left
    assert any("old" not in name for name in left)


@pytest.mark.parametrize("trap", ["open to others", "a link"])
def test_a_default_folder_that_others_may_have_made_is_not_used(
    temporary: Path, trap: str, caplog: pytest.LogCaptureFixture
) -> None:
    elsewhere = temporary / "elsewhere"
    elsewhere.mkdir(mode=0o700)
    if trap == "a link":
        default_folder().symlink_to(elsewhere)
    else:
        default_folder().mkdir()
        default_folder().chmod(0o777)
    recorder = FlightRecorder("worker", None)
    recorder.write("why", 1, lambda: ABOUT, str)
    assert "GRADSUM_FLIGHT" in caplog.text
    assert not list(default_folder().iterdir())
    assert not list(elsewhere.iterdir())


def test_what_goes_wrong_is_logged_and_leaves_the_old_file(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    recorder = FlightRecorder("worker", str(tmp_path))
    written(recorder)
    (path,) = tmp_path.iterdir()
    before = path.read_text()

    def broken() -> dict[str, Any]:
        raise RuntimeError("the core is in no state to be asked")

    recorder.write("why", 1, broken, str)
    assert "in no state to be asked" in caplog.text
    full = tmp_path / f".{path.name}.part"
    full.mkdir()  # nothing can be written there
    recorder.write("why", 1, lambda: ABOUT, str)
    assert "the flight record cannot be written" in caplog.text
    full.rmdir()
    assert [p.read_text() for p in tmp_path.iterdir()] == [before]


def test_a_hanging_disk_does_not_block_the_caller(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorder = FlightRecorder("worker", str(tmp_path))
    go, real, begun = threading.Event(), Path.replace, 0

    def slow(self: Path, target: Path) -> Path:
        nonlocal begun
        begun += 1
        go.wait(20)
        return real(self, target)

    monkeypatch.setattr(Path, "replace", slow)
    monkeypatch.setattr("gradsum.tracing.recorder.WRITE_TIMEOUT", WRITE_TIMEOUT)
    for _ in range(3):
        recorder.write("why", 1, lambda: ABOUT, str)
    assert not list(tmp_path.glob("*.jsonl"))
    go.set()
    assert recorder._writer is not None
    recorder._writer.join(20)
    assert begun == 1
    assert len(list(tmp_path.iterdir())) == 1


def test_a_stall_is_written_once_and_slow_rounds_now_and_then() -> None:
    recorder = FlightRecorder("worker", None)
    assert recorder.stalled(since=100.0, now=105.0)
    assert not recorder.stalled(since=100.0, now=105.0 + 2 * STALL_INTERVAL), "the same stall"
    assert not recorder.stalled(since=106.0, now=111.0), "another one at once"
    assert recorder.stalled(since=106.0, now=105.0 + STALL_INTERVAL)
    assert not recorder.told(105.5 + STALL_INTERVAL), "the others wait for the same"
    assert recorder.told(110.0 + STALL_INTERVAL)
    assert not recorder.stalled(since=109.0 + STALL_INTERVAL, now=114.0 + STALL_INTERVAL), (
        "it has been written"
    )


def test_what_was_asked_for_is_given_once() -> None:
    recorder = FlightRecorder("worker", None)
    assert recorder.asked() == ""
    recorder.ask("SIGUSR1")
    assert [recorder.asked(), recorder.asked()] == ["SIGUSR1", ""]


STACKS_DURING_COLLECTIONS = """
import gc, threading, time
from gradsum.tracing.recorder import _stacks

def descend(depth):
    descend(depth - 1) if depth else time.sleep(0.0002)

def release_gil(*_):  # as a finalizer may
    if threading.current_thread() is threading.main_thread():
        time.sleep(0.0005)

for threshold in range(1, 31):
    thread = threading.Thread(target=descend, args=(20,))
    thread.start()
    gc.set_threshold(threshold)
    gc.callbacks.append(release_gil)
    stacks = _stacks()
    gc.callbacks.clear()
    thread.join()
print(gc.isenabled())
"""


def test_stacks_of_threads_that_exit_during_a_garbage_collection():
    words = [sys.executable, "-c", STACKS_DURING_COLLECTIONS]
    done = subprocess.run(words, capture_output=True, text=True, timeout=PROCESS_LIMIT)
    assert (done.returncode, done.stdout) == (0, "True\n"), done.stderr

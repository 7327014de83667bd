"""When a launcher kills its workers, what it says, and how it exits."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from gradsum.deploy.service.kill_rules import Cause, Countdown, has_second_signal
from gradsum.settings.save_notes import SaveNote, describe_loss
from tests.deploy.stub_launchers import StubLaunchers
from tests.support.processes import Process

TERM, HUP, INT = signal.SIGTERM, signal.SIGHUP, signal.SIGINT


@pytest.mark.parametrize(
    ("grace", "stall_timeout", "protected_until", "expected"),
    [
        (None, 1800, 0, (30, Cause.DEFAULT_GRACE)),
        (None, 1800, 100, (130, Cause.DEFAULT_GRACE)),
        (None, 1800, 9999, (1800, Cause.STALL)),
        (None, 5, 9999, (30, Cause.STALL)),
        (10, 1800, 9999, (10, Cause.GRACE)),
        (90, 60, 0, (90, Cause.GRACE)),
        (0, 1800, 9999, (0, Cause.GRACE)),
    ],
)
def test_the_time_of_a_kill(grace, stall_timeout, protected_until, expected):
    countdown = Countdown(grace, stall_timeout, 0)
    for now in range(2000):
        if cause := countdown.decide(now, is_protected=now <= protected_until, is_repeated=False):
            break
    assert (now, cause) == expected


@pytest.mark.parametrize(
    ("signals", "answered", "kills"),
    [
        ([TERM], 1, False),
        ([TERM], 0, False),
        ([TERM, TERM], 2, False),
        ([TERM, HUP], 1, False),
        ([HUP, HUP], 1, False),
        ([HUP, TERM], 1, True),
        ([INT, INT], 1, True),
    ],
)
def test_which_signal_is_the_second(signals, answered, kills):
    assert has_second_signal(signals, answered) == kills


def test_a_loss_names_the_newest_step_on_disk():
    saved = SaveNote(1, directory="/d", step=20)
    behind = SaveNote(2, directory="/d", step=10, has_unsaved_steps=True)
    assert not describe_loss([saved, SaveNote(3, drains=True)])
    assert describe_loss([behind, saved]).endswith("its last checkpoint is step 20 in /d")
    assert describe_loss([behind._replace(step=0)]).endswith("no step is saved in /d")


@pytest.fixture
def stubs(tmp_path: Path) -> Iterator[StubLaunchers]:
    launchers = StubLaunchers(tmp_path, STUB_DEFAULT_GRACE="1")
    yield launchers
    launchers.close()


WORKER = """
import os, pathlib, signal, sys, time
from gradsum.worker.session.save_report import save_report

mode = sys.argv[1]
if mode != "unhandled":  # as in a long call of a library, no handler runs
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
if mode != "deaf":
    save_report.record_autosave(pathlib.Path("saves"), rescues=False)
    save_report.record_step(7, 5)
if mode in ("drains", "full", "exits"):
    save_report.record_draining()
if mode != "unhandled":
    print("up", flush=True)
    signal.sigwait([signal.SIGTERM])
    time.sleep(float(sys.argv[2]))
if mode == "exits":
    sys.exit(int(sys.argv[3]))
with save_report.enclose_save():
    if mode == "full":
        raise OSError("No space left on device")
    if mode == "unhandled":
        print("up", flush=True)
        while not save_report._has_held_signal:
            time.sleep(0.01)
    save_report.record_step(7, 7)
    print("saved", flush=True)
if mode == "unhandled":
    time.sleep(600)
"""


def start(stubs: StubLaunchers, arguments: str, grace: float | None = None) -> Process:
    """Start a worker behind a shell, which SIGTERM ends at once."""
    (stubs.folder / "train.py").write_text(WORKER)
    process = stubs.start("bash", "-c", f"{sys.executable} train.py {arguments}; true", grace=grace)
    assert "up" in process.stdout.readline()
    return process


def signal_twice(process: Process, first: int, second: int) -> None:
    process.send_signal(first)
    assert any("repeat the signal" in line for line in iter(process.stderr.readline, ""))
    process.send_signal(second)


@pytest.mark.parametrize("arguments", ["drains 2", "unhandled"])
def test_a_slow_worker_saves_after_its_terminal_has_closed(stubs, arguments):
    process = start(stubs, arguments)
    signal_twice(process, HUP, HUP)
    code, out, err = process.finish()
    assert code == 128 + HUP and "saved" in out
    assert "killing" not in err and "could save" not in err


@pytest.mark.parametrize(("own_code", "expected"), [(1, 6), (0, 143), (143, 143)])
def test_only_a_script_that_exits_in_order_is_trusted_to_have_saved(stubs, own_code, expected):
    (stubs.folder / "train.py").write_text(WORKER)
    process = stubs.start(sys.executable, "train.py", "exits", "0", str(own_code))
    assert "up" in process.stdout.readline()
    process.terminate()
    code, _, err = process.finish()
    assert code == expected and ("step 5" in err) == (expected == 6), err


def test_any_other_worker_is_killed_with_a_message(stubs):
    process = start(stubs, "deaf 600")
    process.terminate()
    code, _, err = process.finish()
    assert code == 143
    assert "killing process" in err and "set --grace" in err


@pytest.mark.parametrize(
    ("arguments", "grace", "reason"),
    [
        ("drains 600", 0.3, "the 0.3 s of --grace have passed"),
        ("drains 600", None, "a second signal has arrived"),
        ("full 0", None, "(OSError: No space left on device)"),
    ],
)
def test_a_job_that_could_not_save_says_which_step_is_on_disk(stubs, arguments, grace, reason):
    process = start(stubs, arguments, grace)
    if "second" in reason:
        signal_twice(process, TERM, INT)
    else:
        process.terminate()
    code, _, err = process.finish()
    assert code == 6 and reason in err
    assert err.endswith(f"its last checkpoint is step 5 in {stubs.folder / 'saves'}\n")
    assert not stubs.find_pids()

"""The launchers name the processes of a script that they end, and those that they leave."""

import subprocess
import sys

import psutil
import pytest

from gradsum.deploy.service import leftovers
from tests.support.polling import until
from tests.support.processes import LIMIT, Processes


def test_a_command_line_stays_one_line_of_text(monkeypatch):
    words = ["sh", "-c", "read x", "a b\n\x1b[2J%s", "\udcff" + "y" * 500]
    with subprocess.Popen(words, stdin=subprocess.PIPE) as child:
        process = psutil.Process(child.pid)
        until(lambda: "read x" in process.cmdline(), LIMIT)
        (line,) = leftovers.describe("killing", [process])
        monkeypatch.setattr(leftovers, "MAX_NAMED", 0)
        assert leftovers.describe("killing", [process]) == [
            "killing 1 more processes of the script"
        ]
    start = f"killing process {child.pid} of the script: sh -c 'read x' 'a b??[2J%s' '?yyy"
    assert line.startswith(start) and line.endswith("y...") and len(line) < 300
    assert leftovers.describe("killing", [process]) == []


SCRIPT = """
import multiprocessing.forkserver, os, subprocess
multiprocessing.forkserver.set_forkserver_preload([])
multiprocessing.forkserver.ensure_running()  # and the resource tracker
quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
own = {name: value for name, value in os.environ.items() if name != "GRADSUM_NODE"}
print(subprocess.Popen(["sleep", "601"], **quiet).pid)
print(subprocess.Popen(["sleep", "602"], env=own, start_new_session=True, **quiet).pid)
"""


def run_script(processes, words, expected=0):
    script = f"{SCRIPT}\nraise SystemExit({expected})"
    code, out, err = processes.gradsum(*words.split(), sys.executable, "-c", script).finish()
    assert code == expected, err
    pids = [int(line.split()[-1]) for line in out.splitlines()]
    return pids, sorted(line for line in err.splitlines() if "of the script" in line)


@pytest.mark.fresh
def test_after_a_failure_run_kills_what_has_its_variables(processes: Processes):
    (killed, spared), lines = run_script(processes, "run --standalone --no-python", 1)
    assert lines == [
        f"gradsum run: killing process {killed} of the script: sleep 601",
        f"gradsum run: leaving process {spared} of the script: sleep 602",
    ]
    until(lambda: processes.find_pids() == [spared], LIMIT)
    psutil.Process(spared).kill()
    until(lambda: not processes.find_pids(), LIMIT)


@pytest.mark.fresh
def test_run_leaves_the_scripts_processes_and_ends_its_own(processes: Processes):
    pids, lines = run_script(processes, "run --standalone --no-python")
    assert lines == sorted(
        f"gradsum run: leaving process {pid} of the script: sleep {seconds}"
        for pid, seconds in zip(pids, (601, 602), strict=True)
    )
    until(lambda: sorted(processes.find_pids()) == sorted(pids), LIMIT)
    for pid in pids:
        psutil.Process(pid).kill()
    until(lambda: not processes.find_pids(), LIMIT)


@pytest.mark.fresh
def test_launch_terminates_all(processes: Processes):
    pids, lines = run_script(processes, "launch --")
    assert lines == sorted(
        f"gradsum launch: terminating process {pid} of the script: sleep {seconds}"
        for pid, seconds in zip(pids, (601, 602), strict=True)
    )
    assert not processes.find_pids()


def test_a_process_that_is_exiting_is_not_named(monkeypatch):
    """Linux takes its memory and its command line before it becomes a zombie."""
    with subprocess.Popen(["true"]) as child:
        process = psutil.Process(child.pid)
        until(lambda: process.status() == psutil.STATUS_ZOMBIE, LIMIT)
        monkeypatch.setattr(process, "status", lambda: psutil.STATUS_RUNNING)
        monkeypatch.setattr(process, "cmdline", list)
        assert leftovers.describe("killing", [process]) == []

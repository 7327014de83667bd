"""The parent of the processes of ``gradsum server``."""

import subprocess
import sys

import pytest

TERMINATED_WHILE_STARTING = """
import os, signal, sys, time
from gradsum.server import agent

def serve(place, tell, link):  # has not installed a signal handler yet
    os.kill(os.getppid(), signal.SIGTERM)
    time.sleep(20)
    print("survived")

agent._GRACE = 60
sys.exit(agent.Agent(serve, agent.Layout(1, 2, 1, 2)).run())
"""


def test_sigterm_reaches_a_server_that_is_still_starting():
    words = [sys.executable, "-c", TERMINATED_WHILE_STARTING]
    done = subprocess.run(words, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr


CANNOT_START = """
import os, pathlib, sys, time
from gradsum.server import agent
from gradsum.server.protocol.coordinator_protocol import SERVES

starts, how = pathlib.Path(sys.argv[1]), sys.argv[2]
fork = os.fork

def count():
    return starts.stat().st_size

def counted_fork():
    with starts.open("a") as file:
        file.write(".")
    if how == "fork" and count() > 1:
        raise BlockingIOError(11, "no process is left")
    if how == "silence" and count() > 12:
        os.kill(os.getpid(), 15)
    return fork()

def serve(place, tell, link):
    if count() > 1:
        if how == "silence":
            tell(agent.UNANSWERED)
        return 3
    tell(SERVES)
    while count() < agent.MAX_FAILED_STARTS + 3:
        time.sleep(0.01)
    print("the job has ended")
    return 0

class Quick(agent.selectors.DefaultSelector):
    def select(self, timeout):
        return super().select(0.01)

os.fork, agent._RESTART_DELAY, agent.selectors.DefaultSelector = counted_fork, 0.0, Quick
sys.exit(agent.Agent(serve, agent.Layout(1, 2, 1, 2)).run())
"""


def run_failing_agent(folder, how):
    words = [sys.executable, "-c", CANNOT_START, folder / "starts", how]
    return subprocess.run(words, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    ("how", "code", "cause"), [("exit", 3, "exit code 3"), ("fork", 1, "no process is left")]
)
def test_an_agent_whose_children_cannot_start_exits_after_its_job(tmp_path, how, code, cause):
    done = run_failing_agent(tmp_path, how)
    assert (done.returncode, done.stdout) == (code, "the job has ended\n"), done.stderr
    assert f"cannot start ({cause}), so this server takes no new job" in done.stderr
    assert done.stderr.endswith("and none serves a job: exiting\n")


def test_an_agent_outlasts_a_silent_coordinator(tmp_path):
    done = run_failing_agent(tmp_path, "silence")
    assert (done.returncode, done.stderr) == (0, "")

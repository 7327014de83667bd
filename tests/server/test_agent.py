"""The supervisor of ``gradsum server --jobs``."""

import subprocess
import sys

TERMINATED_WHILE_STARTING = """
import os, signal, sys, time
from gradsum.server import agent

def serve(tell, link):  # has not installed a signal handler yet
    os.kill(os.getppid(), signal.SIGTERM)
    time.sleep(20)
    print("survived")

agent._GRACE = 60
sys.exit(agent.Agent(serve, 2).run())
"""


def test_sigterm_reaches_a_server_that_is_still_starting():
    words = [sys.executable, "-c", TERMINATED_WHILE_STARTING]
    done = subprocess.run(words, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr

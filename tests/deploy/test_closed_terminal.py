"""A job that has been disowned outlives its terminal, to which all writes then fail."""

import os
import subprocess
import sys

import pytest

from tests.support import clean_environment
from tests.support.unmodified import PATH

# Under "launch", the script's output passes through the launcher.
SCRIPT = "echo text; echo text >&2; touch done"


@pytest.mark.parametrize(
    "command",
    [
        "launch --standalone --",
        "run --standalone --no-python",
    ],
)
def test_the_job_finishes_without_its_terminal(tmp_path, command):
    window, terminal = os.openpty()
    os.close(window)
    words = [sys.executable, "-m", "gradsum", *command.split(), "sh", "-c", SCRIPT]
    env = clean_environment() | {"PYTHONPATH": PATH}
    with open(terminal, "wb") as file:
        done = subprocess.run(words, stdout=file, stderr=file, cwd=tmp_path, env=env, timeout=120)
    assert done.returncode == 0
    assert (tmp_path / "done").exists()

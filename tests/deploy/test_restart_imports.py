"""A restarted worker postpones its first full garbage collection, and only that one."""

import sys

import pytest

SCRIPT = """
import gc, os, sys
before = gc.get_threshold()[2]
gc.collect()
print(before > gc.get_threshold()[2], gc.get_threshold()[2])
sys.exit(os.environ.get("GRADSUM_RESTART_COUNT", "0") == "0")
"""


@pytest.mark.fresh
def test_the_usual_threshold_returns(processes):
    words = "launch --standalone --min-workers 1 --max-restarts 1 --".split()
    code, out, err = processes.gradsum(*words, sys.executable, "-c", SCRIPT, PYTHONPATH="").finish()
    first, second = (line.split()[-2:] for line in out.splitlines())
    assert (code, first[0], second) == (0, "False", [str(first[1] != "0"), first[1]]), err

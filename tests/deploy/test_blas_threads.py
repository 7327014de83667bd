"""Daemons and launchers start no OpenBLAS threads, and leave other programs theirs."""

import os
import subprocess
import sys

import pytest

from tests.support.processes import LIMIT

PROBE = """
import os, sys
from gradsum.deploy.cli import entry_point

def report(args):
    import numpy
    print(len(os.listdir("/proc/self/task")), os.environ["OPENBLAS_NUM_THREADS"], flush=True)
    if args.command == "run":  # as the workers of --run-path inherit it
        assert os.system("test $OPENBLAS_NUM_THREADS = 2") == 0

entry_point._COMMANDS = {sys.argv[1]: report}
entry_point.main(%s)
os.system("echo $OPENBLAS_NUM_THREADS")
"""


def run_python(*words):
    env = os.environ | {"OPENBLAS_NUM_THREADS": "2", "OMP_NUM_THREADS": "2"}
    command = [sys.executable, *words]
    return subprocess.check_output(command, env=env, text=True, timeout=LIMIT).split()


@pytest.mark.parametrize(
    "words",
    ["coordinator --workers 1 --servers 1", "server", "table-server", "launch -- true", "run x.py"],
)
def test_a_command_loads_numpy_without_threads(words):
    assert run_python("-c", PROBE % "", *words.split()) == ["1", "2", "2"]


def test_a_program_that_calls_a_command_keeps_its_threads():
    usual = run_python("-c", "import numpy, os; print(len(os.listdir('/proc/self/task')))")
    assert run_python("-c", PROBE % "sys.argv[1:]", "server", "--shards=1") == [*usual, "2", "2"]

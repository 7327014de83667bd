"""Runs the commands of one part within a time limit, and leaves none of its processes behind."""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import psutil

from benchmarks.harness.spec import ROOT
from gradsum.deploy.service.child_processes import become_reaper

_GRACE: Final = 0.03  # of the limit, in which an interrupted command can report and clean up
_KILL_WITHIN: Final = 5.0  # seconds


def run_part(commands: Sequence[Sequence[str]], limit: float, variables: Mapping[str, str]) -> str:
    """Run commands in turn, also after one has failed. Return "passed", or what has gone wrong."""
    become_reaper()  # or the ranks of a killed launcher could keep the GPU from the next part
    deadline = time.monotonic() + limit * (1 - 2 * _GRACE)
    outcome = "passed"
    for words in commands:
        process = subprocess.Popen(words, cwd=ROOT, env=variables, stdin=subprocess.DEVNULL)
        try:
            if process.wait(deadline - time.monotonic()):
                outcome = "FAILED"
        except subprocess.TimeoutExpired:
            process.send_signal(signal.SIGINT)
            return f"FAILED: not finished within {limit:g} s"
        finally:
            with suppress(subprocess.TimeoutExpired):
                process.wait(limit * _GRACE)
            _kill_descendants()
            process.poll()
    return outcome


def _kill_descendants() -> None:
    deadline = time.monotonic() + _KILL_WITHIN
    while (left := psutil.Process().children(recursive=True)) and time.monotonic() < deadline:
        for process in left:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(left, timeout=1)

"""Runs a command or a job to its end, as a user would."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from tests.support.processes import Process

LIMIT = 400  # seconds


def run(
    words: list[str], limit: float = LIMIT, /, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run a command to its end, in a temporary directory."""
    env = os.environ | {"OMP_NUM_THREADS": "1"} | variables
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        process = Process(" ".join(words), words, Path(folder), env)
        return subprocess.CompletedProcess(words, *process.finish(limit))


def launch(
    workers: int, *script: str, servers: int = 2, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run a script by the standalone launcher."""
    launcher = [sys.executable, "-m", "gradsum", "launch", "--standalone"]
    launcher += ["--nproc-per-node", str(workers), "--servers", str(servers)]
    return run([*launcher, "--", sys.executable, *script], **variables)


def result_of(done: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    """The one line of JSON that rank 0 printed, behind the launcher's prefix."""
    lines = [line for line in done.stdout.splitlines() if '{"' in line]
    assert len(lines) == 1, done.stdout + done.stderr
    found: dict[str, Any] = json.loads(lines[0][lines[0].index("{") :])
    return found


def results(output: str) -> list[dict[str, Any]]:
    lines = [line for line in output.splitlines() if '{"' in line]
    return [json.loads(line[line.index("{") :]) for line in lines]

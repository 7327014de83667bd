"""Runs a launcher for a command that has a job of its own, such as ``gradsum bench``."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

_GRACE: Final = 20.0  # seconds the launcher has to terminate its processes


def run_logged(
    words: Sequence[str], log: Path, env: Mapping[str, str], timeout: float
) -> int | None:
    """Run a command with its output in ``log``. Return its exit code, or None after a timeout."""
    with (
        log.open("wb") as out,
        subprocess.Popen(words, stdout=out, stderr=subprocess.STDOUT, env=env) as child,
    ):
        try:
            return child.wait(timeout)
        except subprocess.TimeoutExpired:
            return None
        finally:
            if child.poll() is None:
                child.terminate()
                try:
                    child.wait(_GRACE)
                except subprocess.TimeoutExpired:
                    child.kill()

"""Runs the system commands that set up the emulated network."""

from __future__ import annotations

import subprocess
from typing import Final

from benchmarks.harness.errors import Unavailable

WITHIN: Final = 60.0  # seconds for a command


def run(*words: str, stdin: str = "") -> str:
    """Run a command and return its output. Raise Unavailable if it fails."""
    done = subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=WITHIN)
    if done.returncode:
        raise Unavailable(f"{' '.join(words)}: {stdin}{done.stderr.strip()}")
    return done.stdout

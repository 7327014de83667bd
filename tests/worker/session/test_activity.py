"""What counts as progress of a rank for which others wait."""

import json
import subprocess
import sys
from pathlib import Path

from tests.support import PROCESS_LIMIT


def test_slow_work_and_sleeps_are_told_from_hangs():
    command = [sys.executable, Path(__file__).with_name("activity_cases.py")]
    output = subprocess.run(command, capture_output=True, timeout=PROCESS_LIMIT, check=True).stdout
    assert dict(map(json.loads, output.splitlines())) == {
        "computes": "works",
        "writes": "works",
        "uploads": "works",
        "waits for a thread": "works",
        "waits for a child": "works",
        "sleeps": "works",
        "waits for a sleeping child": "works",
        "polls": "polls",
        "blocks": "hangs",
        "reads a pipe": "hangs",
        "sleeps beyond stall_timeout": "hangs",
        "blocks beside a tracker": "hangs",
        "spins in a collective": "hangs",
    }

"""The folder that takes out of gradsum what only failures need."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import benchmarks

FOLDER = Path(benchmarks.__path__[0]) / "bare"
SHOW = """
import sys
from gradsum.server.network import recorder as serving
from gradsum.server.protocol.slot import Slot
from gradsum.worker.network import recorder as working
from gradsum.worker.protocol.receiver import Receiver
found = serving.Recorder.saw, working.Recorder.saw, Slot.judge, Receiver.finish
print(*(each.__module__ for each in found))
"""


def bare(*words: str) -> subprocess.CompletedProcess[str]:
    path = os.pathsep.join([str(FOLDER), *sys.path])
    return subprocess.run(
        [sys.executable, *words],
        env=os.environ | {"PYTHONPATH": path},
        capture_output=True,
        text=True,
        timeout=60,
    )


def test_all_that_should_be_left_out_is() -> None:
    done = bare("-c", SHOW)
    assert done.stdout.split() == ["sitecustomize"] * 4, done.stderr


def test_a_part_that_is_not_found_ends_the_measurement() -> None:
    code = "import sitecustomize as bare; bare._replace(bare.Slot, 'judges', None); print('on')"
    done = bare("-c", code)
    assert (done.stdout, done.returncode) == ("", 1)
    assert "Slot has no 'judges' any more" in done.stderr

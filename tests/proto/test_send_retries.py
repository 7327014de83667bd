"""What a host's own send queue drops is sent again without waiting for TCP's timers."""

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from benchmarks.harness.links import Lab, Unavailable
from gradsum.proto import kernels
from tests.kernels.payloads import needs_kernels
from tests.support import PROCESS_LIMIT, ROOT

pytestmark = needs_kernels


@pytest.mark.netns
def test_both_ends_retry_with_either_poller_and_leave_other_sockets_alone():
    with ExitStack() as stack:
        try:
            lab = stack.enter_context(Lab(["a"], 1000.0))
        except Unavailable as why:
            pytest.skip(str(why))
        command = lab.command("a", [sys.executable, "-m", "tests.proto.dropped_sends"])
        env = os.environ | {"PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "src")])}
        done = subprocess.run(
            command, env=env, capture_output=True, text=True, timeout=PROCESS_LIMIT
        )
    assert done.returncode == 0, done.stderr


def test_only_sockets_are_watched(tmp_path):
    with open(tmp_path / "file", "wb") as file:
        assert not kernels.native.retry_sends(file.fileno())
    assert not kernels.native.retry_sends(-1)

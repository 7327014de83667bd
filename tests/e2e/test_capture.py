"""A capture of all packets of a job with keys shows no name, weight, gradient or activation."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.harness.namespaces import ISOLATED
from gradsum.proto.transport.keys import generate


@pytest.mark.parametrize("has_keys", [True, pytest.param(False, marks=pytest.mark.long)])
def test_only_a_job_without_keys_is_readable(tmp_path, has_keys):
    if subprocess.run([*ISOLATED, "true"], capture_output=True, timeout=30).returncode:
        pytest.skip("needs a network namespace")
    generate(tmp_path / "keys")
    script = Path(__file__).with_name("captured_job.py")
    options = ("--keys", tmp_path / "keys") if has_keys else ()
    done = subprocess.run(
        [*ISOLATED, sys.executable, script, "capture", tmp_path, *options],
        env=os.environ | {"GRADSUM_TRANSPORT": "tcp"},
        capture_output=True,
        text=True,
        timeout=110,
    )
    report = json.loads(done.stdout or "{}")
    assert report.get("code") == 0, done.stderr
    assert report["bytes"] > 10_000_000 and len(report["readable"]) == 8
    assert report["readable"] == dict.fromkeys(report["readable"], not has_keys)
    assert "neither encrypt" not in done.stderr

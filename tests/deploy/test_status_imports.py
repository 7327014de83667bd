"""``gradsum status`` starts without the numerical libraries."""

import subprocess
import sys

from tests.support import clean_environment


def test_status_imports_neither_numpy_nor_torch(coordinator):
    words = [
        sys.executable,
        "-Ximporttime",
        "-m",
        "gradsum",
        "status",
        "--coordinator",
        coordinator,
    ]
    env = clean_environment()
    done = subprocess.run(words, env=env, capture_output=True, text=True, timeout=60, check=True)
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert "gradsum.deploy.inspect.status" in imported
    assert not imported & {"numpy", "torch"}

"""Checks out another commit, so that its gradsum can take turns with this one."""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from benchmarks.harness.errors import Failed
from benchmarks.harness.spec import ROOT

WITHIN: Final = 120  # seconds for another program


@contextmanager
def check_out(commit: str) -> Iterator[Path]:
    """Yield a directory with the files of a commit, and its C extension built."""
    if Path(commit, "src", "gradsum").is_dir():
        yield Path(commit).resolve()
        return
    with tempfile.TemporaryDirectory(prefix="gradsum-before-") as folder:
        try:
            files = subprocess.check_output(["git", "archive", commit], cwd=ROOT, timeout=WITHIN)
            subprocess.run(["tar", "-x", "-C", folder], input=files, timeout=WITHIN, check=True)
            _free_thread_attribute(Path(folder, "worker/network/io_thread.py"))
            if Path(folder, "setup.py").exists():
                _build_extension(Path(folder))
        except (OSError, subprocess.SubprocessError) as error:
            raise Failed(f"--before {commit}: {error}") from None
        yield Path(folder)


def _free_thread_attribute(module: Path) -> None:
    """Let the workers of 0.9.0 start. Their thread has an attribute that Python 3.14 uses too."""
    if module.exists():
        source = module.read_text("utf-8")
        module.write_text(re.sub(r"self\._context\b", "self._zmq_context", source), "utf-8")


def _build_extension(tree: Path) -> None:
    words = [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"]
    subprocess.run(words, cwd=tree, stdout=subprocess.DEVNULL, timeout=WITHIN, check=True)
    if not any(tree.glob("proto/**/*.so")):  # the extension is optional, so the build succeeds
        print("--before: the C extension did not compile; comparing with numpy", file=sys.stderr)

"""The container files: by linters, and their RUN lines in a virtual environment without torch."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from tests.support.daemons import START, Daemons
from tests.support.polling import until

pytestmark = pytest.mark.deploy

ROOT = Path(__file__).parent.parent.parent
FILES = ROOT / "deploy" / "files" / "container"
TOOLS = ROOT / ".venv-deploy"
SUMS = """
import torch, gradsum
gradsum.init()
mine = torch.tensor([1.0, 2.5, -3.0, 0.375]) * (gradsum.rank() + 1)
for dtype in (torch.float16, torch.bfloat16, torch.float32, torch.int64):
    total = gradsum.push_pull(mine.to(dtype), average=False, name=str(dtype))
    assert total.dtype == dtype
    print(dtype, total.tolist())
gradsum.shutdown()
"""


def run(*words: str | Path, **options: object) -> str:
    done = subprocess.run(
        [str(word) for word in words],
        text=True,
        timeout=300.0,
        check=False,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        **options,  # type: ignore[call-overload]
    )
    assert done.returncode == 0, done.stdout
    return str(done.stdout)


def test_the_container_file_is_clean() -> None:
    linter = shutil.which("hadolint")
    if linter is None:
        pytest.skip("hadolint is not installed")
    assert run(linter, FILES / "Dockerfile") == ""


def test_compose_accepts_its_file() -> None:
    compose = TOOLS / "compose" / "bin" / "docker-compose"
    if not compose.exists():
        pytest.skip("install.sh has found no micromamba to install docker-compose with")
    names = run(compose, "--file", FILES / "compose.yaml", "config", "--services").split()
    assert sorted(names) == ["coordinator", "server1", "server2", "worker"]


def build(folder: Path) -> Path:
    """Run what the stages "build" and "base" run; returns the folder of the programs."""
    ignored = shutil.ignore_patterns(".*", "__pycache__", "build", "dist")
    shutil.copytree(ROOT, folder / "source", symlinks=True, ignore=ignored)
    (folder / "wheels").mkdir()
    shutil.copy(folder / "source" / "constraints.txt", folder / "wheels")
    venv.create(folder / "image", with_pip=True)
    text = (FILES / "Dockerfile").read_text().partition("AS worker")[0].replace("\\\n", "")
    env = {k: v for k, v in os.environ.items() if not k.startswith("PYTHON")}
    env["PATH"] = f"{folder / 'image' / 'bin'}:{env['PATH']}"
    steps = re.findall(r"^RUN (.*)$", text, re.MULTILINE)
    assert len(steps) == 3
    for step in steps:
        words = step.replace("/wheels", str(folder / "wheels"))
        run("bash", "-euc", words, cwd=folder / "source", env=env)
    return folder / "image" / "bin"


def test_the_small_image_sums_half_precision_without_torch(tmp_path: Path) -> None:
    programs = build(tmp_path)
    missing = "import importlib.util as u; print(u.find_spec('torch'))"
    assert run(programs / "python", "-I", "-c", missing) == "None\n"
    (tmp_path / "sums.py").write_text(SUMS)
    daemons = Daemons(tmp_path)
    gradsum, file = str(programs / "gradsum"), tmp_path / "address"
    alone = {"PYTHONPATH": ""}
    try:
        options = ("--bind", "127.0.0.1:0", "--workers", "2", "--servers", "1")
        words = [gradsum, "coordinator", *options, "--port-file", str(file)]
        daemons.spawn(words, **alone)
        until(file.exists, START, "the coordinator listens")
        address = file.read_text().strip()
        daemons.spawn([gradsum, "server", "--coordinator", address], **alone)
        launch = ("launch", "--coordinator", address, "--nproc-per-node", "2")
        words = [sys.executable, "-m", "gradsum", *launch, "--", "python", "sums.py"]
        job = daemons.spawn(words)
        assert job.wait(150.0) == 0, job.err
    finally:
        daemons.close()
    for dtype in ("float16", "bfloat16", "float32"):
        assert f"torch.{dtype} [3.0, 7.5, -9.0, 1.125]" in job.out
    assert "torch.int64 [3, 7, -9, 0]" in job.out

"""torch finds the backend through the entry point of pyproject.toml."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import torch

import _gradsum_autoload
from tests.support import PROCESS_LIMIT

ROOT = Path(__file__).parents[3]
SCRIPT = """
import sys, torch, torch.distributed as dist
assert "gradsum" not in sys.modules
dist.init_process_group("cpu:gloo", store=dist.HashStore(), rank=0, world_size=1)
assert dist.group.WORLD.name() == "gloo", "the entry point has changed another backend"
print(dist.new_group(backend="gradsum").name())
dist.destroy_process_group()
"""


def test_the_backend_needs_no_import_and_leaves_others_alone(tmp_path):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    target = project["entry-points"]["torch.backends"]["gradsum"]
    (info := tmp_path / "gradsum-0.dist-info").mkdir()
    (info / "entry_points.txt").write_text(f"[torch.backends]\ngradsum = {target}\n")
    path = os.pathsep.join([str(tmp_path), str(ROOT / "src"), os.environ.get("PYTHONPATH", "")])
    done = subprocess.run(
        [sys.executable, "-"],
        input=SCRIPT,
        env=os.environ | {"PYTHONPATH": path},
        capture_output=True,
        text=True,
        timeout=PROCESS_LIMIT,
    )
    assert done.stdout.split()[-1:] == ["gradsum"] and done.returncode == 0, done.stderr


@pytest.mark.parametrize("available", [False, True])
def test_an_unsuitable_torch_can_still_be_imported(monkeypatch, available):
    monkeypatch.setattr(torch.distributed, "is_available", lambda: available)
    monkeypatch.delattr(torch.distributed, "Backend")
    _gradsum_autoload.register()

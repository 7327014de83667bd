"""The SkyPilot task: by SkyPilot's schemas, and its commands on machines in namespaces."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import yaml

from benchmarks.harness.namespaces import ISOLATED
from gradsum.proto.transport.keys import generate
from tests.deploy_real.machines import Machines
from tests.support import ROOT, clean_environment
from tests.support.processes import Process
from tests.support.unmodified import PATH

pytestmark = pytest.mark.deploy

HERE = Path(__file__).parent
TASK = (ROOT / "deploy/files/skypilot/task.yaml").read_text()
LIMIT = 200.0
UV = f"""#!/bin/bash
if [ "$1" = venv ]; then ln -s {sys.prefix} "${{@: -1}}"; else echo "uv $*"; fi
"""
"""A stand-in that provides the tests' own environment, since the machines reach no index."""


def find_violations(task: str) -> list[str]:
    words = [*ISOLATED, sys.executable, str(HERE / "skypilot_schema.py")]
    env = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT / ".venv-deploy/skypilot")}
    said = subprocess.check_output(words, input=task, env=env, text=True, timeout=LIMIT)
    return said.splitlines()


def test_the_task_is_valid() -> None:
    assert find_violations(TASK) == []


def test_the_check_finds_a_misspelt_field_in_each_part() -> None:
    task = TASK.replace("num_nodes", "nodes").replace("_on_errors", "").replace("name: $", "id: $")
    parts = [line.split(":")[0] for line in find_violations(task)]
    assert parts == ["task", "resources", "storage"]


def prepare_home(folder: Path, name: str) -> Path:
    """Create a machine's home with uv and the task's mounts. The copied keys lose their modes."""
    home = folder / name
    keys, bucket = (home / path.removeprefix("~/") for path in yaml.safe_load(TASK)["file_mounts"])
    shutil.copytree(folder / "keys", keys, copy_function=shutil.copyfile)
    bucket.symlink_to(folder / "bucket")
    uv = home / ".local/bin/uv"
    uv.parent.mkdir(parents=True)
    uv.write_text(UV)
    uv.chmod(0o755)
    return home


def run_task(
    folder: Path, machines: Machines, hosts: dict[str, str], gpus: int, **more: str
) -> list[tuple[int, str, str]]:
    """Set up new machines and run the task. Return each one's exit code, stdout and stderr."""
    task, shells = yaml.safe_load(TASK), []
    common = clean_environment() | {"PYTHONPATH": PATH, "PACKAGE": "gradsum.whl"} | more
    with ExitStack() as stack:
        for rank, (name, address) in enumerate(hosts.items()):
            machines.add(name, {"eth0": address}, hosts)
            bash = [*machines.on(name), "bash", "-c"]
            env = common | {"HOME": str(prepare_home(folder, name))}
            said = subprocess.check_output([*bash, task["setup"]], env=env, timeout=LIMIT)
            assert said == b"uv pip install gradsum.whl\n"
            env |= {
                "SKYPILOT_NODE_IPS": "\n".join(hosts.values()),
                "SKYPILOT_NODE_RANK": str(rank),
                "SKYPILOT_NUM_NODES": str(task["num_nodes"]),
                "SKYPILOT_NUM_GPUS_PER_NODE": str(gpus),
                "SKYPILOT_TASK_ID": "sky-managed_train_1-0",
            }
            shells.append(Process(name, [*bash, task["run"]], folder, env, log=folder / name))
            stack.callback(shells[-1].kill_group)
        return [(shell.wait(LIMIT), shell.out, shell.err) for shell in shells]


def test_a_failed_task_resumes_on_other_machines(tmp_path: Path) -> None:
    generate(tmp_path / "keys")
    (tmp_path / "bucket").mkdir()
    shutil.copy(HERE / "resuming_ddp.py", tmp_path / "train.py")
    with closing(Machines(tmp_path, "eth0")) as machines:
        ends = run_task(tmp_path, machines, {"a": "10.77.0.1", "b": "10.77.0.2"}, 1, LOST_AT="3")
        assert [code for code, _, _ in ends] == [1, 1], ends
        ends = run_task(tmp_path, machines, {"c": "10.77.0.4", "d": "10.77.0.3"}, 2)
    weights = [[3 * 1.5 + 2 * 2.5, (1 + 2) * 0.5 + (3 + 4) * 1.5]]  # means over 2 ranks, then 4
    for node, (code, out, err) in enumerate(ends):
        assert code == 0, err
        for rank in 2 * node, 2 * node + 1:
            assert f"rank {rank} on gradsum from 3: {weights}\n" in out

"""The recipes of docs/reference/launchers.md for Slurm and DeepSpeed, in network namespaces."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.deploy_real.machines import Machines
from tests.deploy_real.slurm_cluster import ADDRESSES, SlurmCluster
from tests.support import ROOT
from tests.support.recipe_script import STEPS
from tests.support.recipes import assert_equal_weights, prepare_folder, read_recipe, run_on_machines
from tests.support.unmodified import count_sums

pytestmark = pytest.mark.deploy

DEEPSPEED = ROOT / ".venv-deploy/deepspeed"
DEEPSPEED_CONFIG = {
    "train_micro_batch_size_per_gpu": 4,
    "zero_allow_untested_optimizer": True,
    "zero_optimization": {"reduce_bucket_size": 4096, "allgather_bucket_size": 4096},
}
DEEPSPEED_LAUNCH = (
    "deepspeed --no_ssh --hostfile hostfile --node_rank $NODE --master_addr $HEAD "
    "train.py --deepspeed_config ds_config.json"
)
SRUN = """#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=2
MASTER_ADDR=cpu0 MASTER_PORT=29400 GLOO_SOCKET_IFNAME=eth0 srun python train.py
"""
SSH = """#!/bin/bash
while [[ $1 = -* ]]; do
    case $1 in -l | -o) shift ;; esac
    shift
done
host=$1
shift
exec bash "{folder}/$host.enter" env -i HOME="$HOME" PATH="$PATH" bash -c "$*"
"""
"""A stand-in for ssh that, like the real one, passes on none of the user's variables."""

SERVICE = """
gradsum coordinator --bind $HEAD:7700 --workers 2 --servers 1 --keys keys &
gradsum server --coordinator $HEAD:7700 --bind $HEAD --keys keys &
trap 'kill $(jobs -p); wait' EXIT
"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SlurmCluster]:
    made = SlurmCluster(tmp_path)
    yield made
    made.close()


@pytest.mark.parametrize("framework", ["slurm", "lightning"])
def test_srun_with_two_tasks_on_each_node(cluster: SlurmCluster, framework: str) -> None:
    folder = cluster.folder
    env = prepare_folder(folder, framework) | {"DEVICES": "2"}
    for name, script in ("gloo", SRUN), ("gradsum", read_recipe("slurm", 2)):
        (folder / "job.sh").write_text(script)
        state, said = cluster.job("job.sh", RESULTS=name, GRADSUM_TRACE=str(folder), **env)
        assert state == "COMPLETED", said
    assert_equal_weights(folder, 4)
    assert count_sums(folder)[16 * 8 * 4] == STEPS, count_sums(folder)


def test_deepspeed_with_every_stage_of_zero(cluster: SlurmCluster) -> None:
    folder = cluster.folder
    (folder / "hostfile").write_text("cpu0 slots=2\ncpu1 slots=2\n")
    (folder / "ds_config.json").write_text(json.dumps(DEEPSPEED_CONFIG))
    env = prepare_folder(folder, "deepspeed")
    env["PATH"] += f"{os.pathsep}{DEEPSPEED}/bin"
    env["PYTHONPATH"] += f"{os.pathsep}{DEEPSPEED}"
    env |= {"HEAD": ADDRESSES["cpu0"], "DS_ACCELERATOR": "cpu", "HOME": str(folder)}
    nodes = [cluster.machines.on("cpu0"), cluster.machines.on("cpu1")]
    usual = f"GLOO_SOCKET_IFNAME=eth0 {DEEPSPEED_LAUNCH}"
    run_on_machines(folder, usual, nodes, RESULTS="gloo", **env)
    recipe = read_recipe("deepspeed", 2)
    run_on_machines(folder, recipe, nodes, RESULTS="gradsum", GRADSUM_TRACE=str(folder), **env)
    assert_equal_weights(folder, 4)
    sums = count_sums(folder)
    assert [sums[16 * (8 + stage) * 4] for stage in range(4)] == [STEPS, STEPS, STEPS, 0], sums


def test_deepspeeds_own_launcher_forwards_the_variables_through_pdsh(tmp_path: Path) -> None:
    hosts = {name: ADDRESSES[name] for name in ("cpu0", "cpu1")}
    (tmp_path / "hostfile").write_text("cpu0 slots=1\ncpu1 slots=1\n")
    (tmp_path / "ds_config.json").write_text(json.dumps(DEEPSPEED_CONFIG))
    (tmp_path / "ssh").write_text(SSH.format(folder=tmp_path))
    (tmp_path / "ssh").chmod(0o755)
    env = prepare_folder(tmp_path, "deepspeed")
    env["PATH"] = os.pathsep.join([str(tmp_path), env["PATH"], f"{DEEPSPEED}/bin"])
    env["PYTHONPATH"] += f"{os.pathsep}{DEEPSPEED}"
    env |= {"HEAD": hosts["cpu0"], "DS_ACCELERATOR": "cpu", "HOME": str(tmp_path)}
    own = "FRAMEWORK=deepspeed\nDS_ACCELERATOR=cpu\nOMP_NUM_THREADS=1\nGLOO_SOCKET_IFNAME=eth0"
    scripts = {
        "gloo": "deepspeed --hostfile hostfile train.py --deepspeed_config ds_config.json",
        "gradsum": SERVICE + read_recipe("deepspeed_service", 1),
    }
    with closing(Machines(tmp_path, "eth0")) as machines:
        for name, address in hosts.items():
            machines.add(name, {"eth0": address}, hosts)
            (tmp_path / f"{name}.enter").write_text(f'exec {shlex.join(machines.on(name))} "$@"')
        for name, script in scripts.items():
            (tmp_path / ".deepspeed_env").write_text(f"{own}\nRESULTS={name}")  # no last newline
            variables = env | {"RESULTS": name, "GRADSUM_TRACE": str(tmp_path)}
            run_on_machines(tmp_path, script, [machines.on("cpu0")], **variables)
    assert_equal_weights(tmp_path, 2)
    assert count_sums(tmp_path)[16 * 8 * 4] == STEPS, count_sums(tmp_path)

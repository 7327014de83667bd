"""The recipes of docs/reference/launchers.md for Slurm and DeepSpeed, in network namespaces."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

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

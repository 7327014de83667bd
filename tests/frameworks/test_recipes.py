"""The recipes of docs/reference/launchers.md give the weights of the usual launchers with Gloo.

The machines share the loopback address, and srun is a stand-in that only sets Slurm's variables.
tests/deploy_real/test_recipes.py has real Slurm, and DeepSpeed.
"""

import pytest

from gradsum.proto.transport.ports import find_lasting_port
from tests.support.held_port import held_port
from tests.support.recipe_script import STEPS
from tests.support.recipes import (
    ACCELERATE_LAUNCH,
    assert_equal_weights,
    prepare_folder,
    read_recipe,
    run_on_machines,
)
from tests.support.unmodified import count_sums

GRADIENT_BYTES = 16 * 8 * 4
ACCELERATE_CONFIG = """
distributed_type: MULTI_GPU
mixed_precision: bf16
num_machines: 2
num_processes: 2
main_process_ip: 127.0.0.1
main_process_port: {port}
"""
LIGHTNING = "MASTER_ADDR=$HEAD MASTER_PORT=$PORT NODE_RANK=$NODE python train.py"
SRUN = """
srun() {
    export SLURM_JOB_ID=7 SLURM_STEP_ID=0 SLURM_STEP_NODELIST=$HEAD SLURM_NNODES=2
    export SLURM_NTASKS=2 SLURM_STEP_TASKS_PER_NODE='1(x2)'
    SLURM_NODEID=$NODE SLURM_PROCID=$NODE SLURM_LOCALID=0 MASTER_PORT=$PORT "$@"
}
"""
SERVICE = """
if [ $NODE = 0 ]; then
    gradsum coordinator --bind $GRADSUM_COORDINATOR --workers 2 --servers 1 --keys keys &
    gradsum server --bind $HEAD --keys keys &
    trap 'kill $(jobs -p); wait' EXIT
fi
"""


def compare(folder, framework, usual, recipe, workers=1):
    """Train with the usual command and with the recipe. Return the outputs of the recipe."""
    env = prepare_folder(folder, framework)
    env |= {"HEAD": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo", "DEVICES": str(workers)}
    run_on_machines(folder, usual, RESULTS="gloo", PORT=str(find_lasting_port()), **env)
    with held_port() as port:  # other tests run at the same time, so no port is the default
        env |= {"GRADSUM_COORDINATOR": f"127.0.0.1:{port}", "GRADSUM_TRACE": str(folder)}
        env["PORT"] = env["PET_MASTER_PORT"] = str(find_lasting_port())
        recipe = recipe.replace(":7700", f":{port}")
        outputs = run_on_machines(folder, recipe, RESULTS="gradsum", **env)
    assert_equal_weights(folder, 2 * workers)
    assert count_sums(folder)[GRADIENT_BYTES] == STEPS, count_sums(folder)
    return outputs


def test_accelerate(tmp_path):
    config = ACCELERATE_CONFIG.format(port=find_lasting_port())
    (tmp_path / "accelerate.yaml").write_text(config)
    usual = "accelerate launch --config_file accelerate.yaml --machine_rank $NODE train.py"
    recipe = "unset PET_MASTER_PORT\n" + read_recipe("accelerate", 1)
    outputs = compare(tmp_path, "accelerate", usual, recipe)
    assert all("bytes went through gradsum" in output for output in outputs), outputs


@pytest.mark.parametrize("devices", [1, pytest.param(2, marks=pytest.mark.long)])
def test_lightning(tmp_path, devices):
    compare(tmp_path, "lightning", LIGHTNING, read_recipe("lightning", devices), devices)


def test_srun(tmp_path):
    usual = SRUN + "MASTER_ADDR=$HEAD srun python train.py"
    compare(tmp_path, "slurm", usual, SRUN + read_recipe("slurm", 1))


@pytest.mark.long
def test_accelerate_launch_with_a_separate_service(tmp_path):
    recipe = "unset GRADSUM_COORDINATOR\n" + read_recipe("service", 1) + SERVICE + ACCELERATE_LAUNCH
    compare(tmp_path, "accelerate", ACCELERATE_LAUNCH, recipe)

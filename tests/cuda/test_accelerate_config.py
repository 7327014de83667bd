"""A file for FSDP or ZeRO trains the same under ``gradsum run`` and ``accelerate launch``."""

import json

import pytest

from tests.cuda import jobs

pytestmark = pytest.mark.long

WRAP = {"fsdp_auto_wrap_policy": "SIZE_BASED_WRAP", "fsdp_min_num_params": 100}
FSDP1 = WRAP | {"fsdp_version": 1, "fsdp_reshard_after_forward": "FULL_SHARD"}
FSDP2 = WRAP | {"fsdp_version": 2, "fsdp_cpu_ram_efficient_loading": False}
ZERO = {"zero_stage": 2, "gradient_accumulation_steps": 2}
ZERO |= {"deepspeed_multinode_launcher": "standard"}
FILES = {  # by the class of the prepared model
    "FullyShardedDataParallel": {"distributed_type": "FSDP", "fsdp_config": FSDP1},
    "FSDPSequential": {"distributed_type": "FSDP", "fsdp_config": FSDP2},
    "DeepSpeedEngine": {"distributed_type": "DEEPSPEED", "deepspeed_config": ZERO},
}


def train(folder, command, config):
    """Return the records of two machines, each of which has its own file."""
    with jobs.Job(folder, gpus=1) as job:
        config = config | {"mixed_precision": "bf16", "num_machines": 2, "num_processes": 2}
        config["main_process_ip"] = job.machines[0].address
        for node in range(2):
            file = folder / f"machine{node}.json"
            file.write_text(json.dumps(config | {"machine_rank": node}))
            job.launch(node, [*command.split(), file.name, "-m", "tests.cuda.accelerate_script"])
        assert job.wait() == [0, 0], job.tail
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(2)], job.log


@pytest.mark.parametrize("model", FILES)
def test_the_script_trains_as_under_accelerate_launch(tmp_path, model):
    config = FILES[model]
    expected, _ = train(tmp_path / "stock", "accelerate.commands.launch --config_file", config)
    found, log = train(tmp_path / "ours", "gradsum run --keys keys --accelerate-config", config)
    assert found == expected
    assert found[0]["model"] == model
    assert found[0]["dtypes"] == ["torch.bfloat16"]
    assert "bytes went through gradsum" in log

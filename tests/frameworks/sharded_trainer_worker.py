"""The Trainer and Accelerate with FSDP on the simulated GPU. On CPUs they would not shard."""

from functools import partial

import accelerate
import torch.distributed as dist
from torch.distributed import fsdp

from tests.device.simulator import nccl
from tests.frameworks import sharded_model
from tests.frameworks.sharded_jobs import run_cases


def read_shards(model, version):
    assert isinstance(model, fsdp.FSDPModule if version == 2 else fsdp.FullyShardedDataParallel)
    return [(p.to_local() if version == 2 else p).detach().cpu() for p in model.parameters()]


def train_accelerate(version):
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    plugin = accelerate.FullyShardedDataParallelPlugin(
        fsdp_version=version,
        auto_wrap_policy="transformer_based_wrap",
        transformer_cls_names_to_wrap=["Block"],
    )
    accelerator = accelerate.Accelerator(fsdp_plugin=plugin, mixed_precision="bf16")
    return read_shards(sharded_model.train_with_accelerate(accelerator), version)


def train_trainer(version):
    config = {"version": version, "transformer_layer_cls_to_wrap": ["Block"]}
    config["reshard_after_forward"] = True if version == 2 else "full_shard"
    trainer = sharded_model.make_trainer(output_dir=f"out{version}", fsdp=True, fsdp_config=config)
    trainer.train()
    return sharded_model.read_history(trainer), read_shards(trainer.model_wrapped, version)


CASES = {
    f"{name}_fsdp{version}": partial(function, version)
    for name, function in (("accelerate", train_accelerate), ("trainer", train_trainer))
    for version in (1, 2)
}

if __name__ == "__main__":
    nccl.install()
    dist.init_process_group("cuda:nccl,cpu:gloo")
    run_cases(CASES)

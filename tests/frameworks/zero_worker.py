"""DeepSpeed's ZeRO in bfloat16 on CPUs: alone, under Accelerate and under the Trainer."""

from functools import partial

import accelerate
import deepspeed
import torch
from deepspeed.utils import safe_get_full_fp32_param

from tests.frameworks import sharded_model
from tests.frameworks.sharded_jobs import run_cases
from tests.frameworks.sharded_model import RATE, STEPS, Model, make_batch


def make_config(stage, prefetched=0):
    """By default, ZeRO-3 would keep so small a model whole."""
    zero = {"stage": stage, "reduce_bucket_size": 100_000, "allgather_bucket_size": 1_000_000}
    zero |= {"stage3_param_persistence_threshold": 1000, "stage3_max_reuse_distance": 0}
    zero["stage3_prefetch_bucket_size"] = prefetched  # it keeps what its prefetching has reached
    return {
        "zero_optimization": zero,
        "bf16": {"enabled": True},
        "train_micro_batch_size_per_gpu": 2,
        "gradient_accumulation_steps": 1,
        "gradient_clipping": 1.0,
    }


def read_weights(model):
    return [safe_get_full_fp32_param(p).detach().clone() for p in model.parameters()]


def make_engine(stage):
    model, config = Model(), make_config(stage)
    optimizer = torch.optim.AdamW(model.parameters(), RATE)
    return deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]


def take_steps(engine, steps):
    """Return the gradients' norm, since Adam's steps hide their scale."""
    for step in steps:
        engine.backward(engine(**make_batch(step))["loss"])
        engine.step()
    assert engine.get_global_grad_norm() > 0
    return float(engine.get_global_grad_norm())


def train(stage):
    engine = make_engine(stage)
    return take_steps(engine, range(STEPS)), read_weights(engine)


def resume():
    engine = make_engine(3)
    take_steps(engine, range(2))
    engine.save_checkpoint("saved")
    uninterrupted = take_steps(engine, range(2, STEPS)), read_weights(engine)
    engine = make_engine(3)
    engine.load_checkpoint("saved")
    resumed = take_steps(engine, range(2, STEPS)), read_weights(engine)
    torch.testing.assert_close(resumed, uninterrupted, rtol=0, atol=0)
    return resumed


def train_accelerate(stage):
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    assert accelerate.PartialState(cpu=True).num_processes == 2  # otherwise it looks for GPUs
    plugin = accelerate.DeepSpeedPlugin(hf_ds_config=make_config(stage))
    engine = sharded_model.train_with_accelerate(accelerate.Accelerator(deepspeed_plugin=plugin))
    assert engine.zero_optimization_stage() == stage
    return read_weights(engine)


def train_trainer(stage):
    config = make_config(stage, prefetched=30_000) | {"gradient_accumulation_steps": "auto"}
    trainer = sharded_model.make_trainer(output_dir=f"out{stage}", deepspeed=config, use_cpu=True)
    assert trainer.accelerator.num_processes == 2
    trainer.train()
    assert trainer.model_wrapped.zero_optimization_stage() == stage
    return sharded_model.read_history(trainer), read_weights(trainer.model)


CASES = {"resume": resume} | {
    f"{name}{stage}": partial(function, stage)
    for name, function in {
        "zero": train,
        "accelerate": train_accelerate,
        "trainer": train_trainer,
    }.items()
    for stage in (1, 2, 3)
}

if __name__ == "__main__":
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it would be compiled
    deepspeed.init_distributed()
    run_cases(CASES)

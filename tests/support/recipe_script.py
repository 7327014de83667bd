"""The train.py of the launchers' recipes, which does not know gradsum. $FRAMEWORK selects its loop.

Each rank has its own data, and saves its weights into $RESULTS.
"""

import argparse
import json
import os
from pathlib import Path

import torch
import torch.distributed as dist

STEPS = 3


def make_model(width=8):
    torch.manual_seed(0)
    model = torch.nn.Linear(width, 16, bias=False)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def make_batches(width=8):
    generator = torch.Generator().manual_seed(1 + dist.get_rank())
    return torch.randn(STEPS, 4, width, generator=generator)


def train(model, optimizer, backward):
    for batch in make_batches():
        optimizer.zero_grad()
        backward(model(batch).square().mean())
        optimizer.step()


def with_slurm():
    rank, size = int(os.environ["SLURM_PROCID"]), int(os.environ["SLURM_NTASKS"])
    dist.init_process_group("gloo", rank=rank, world_size=size)
    model, optimizer = make_model()
    train(torch.nn.parallel.DistributedDataParallel(model), optimizer, torch.Tensor.backward)
    return [model.weight]


def with_accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    assert accelerator.mixed_precision == "bf16"
    model, optimizer = make_model()
    dtypes = set()
    model.register_forward_hook(lambda module, inputs, output: dtypes.add(output.dtype))
    wrapped = torch.nn.Sequential(model)  # Accelerate casts the outermost result to float32
    train(*accelerator.prepare(wrapped, optimizer), accelerator.backward)
    assert dtypes == {torch.bfloat16}
    return [model.weight]


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model, self.optimizer = make_model()

        def train_dataloader(self):
            return iter(make_batches())

        def training_step(self, batch):
            return self.model(batch).square().mean()

        def configure_optimizers(self):
            return self.optimizer

    module, devices = Module(), int(os.environ["DEVICES"])
    options = {"accelerator": "cpu", "max_epochs": 1, "barebones": True}
    lightning.Trainer(num_nodes=2, devices=devices, strategy="ddp", **options).fit(module)
    return [module.model.weight]


def with_deepspeed():
    """Train one model for each stage of ZeRO. Their sizes tell their sums apart."""
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it would be compiled
    parser = deepspeed.add_config_arguments(argparse.ArgumentParser())
    parser.add_argument("--local_rank", type=int)
    config = json.loads(Path(parser.parse_args().deepspeed_config).read_text())
    weights = []
    for stage in range(4):
        model, optimizer = make_model(width := 8 + stage)
        config["zero_optimization"] |= {"stage": stage}
        engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]
        for batch in make_batches(width):
            engine.backward(engine(batch).square().mean())
            engine.step()
        with deepspeed.zero.GatheredParameters(model.weight):
            weights.append(model.weight.clone())
    return weights


if __name__ == "__main__":
    trained = globals()[f"with_{os.environ['FRAMEWORK']}"]()
    results = Path(os.environ["RESULTS"])
    results.mkdir(exist_ok=True)
    torch.save([weight.detach() for weight in trained], results / f"{dist.get_rank()}.pt")
    dist.barrier()
    dist.destroy_process_group()

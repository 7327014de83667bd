"""Unmodified uses of the Trainer and Lightning. Only these cases import those libraries."""

import torch
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

from tests.device.cluster import MACHINES, cases
from tests.device.cluster.models import GPUS, make_small
from tests.device.simulator import costs, nccl

STEPS = 4


def _read_weights(model):
    trained = (each.detach() for each in model.parameters() if each.requires_grad)
    whole = (each.full_tensor() if hasattr(each, "placements") else each for each in trained)
    return torch.cat([each.cpu().flatten() for each in whole]).tolist()


def _observe_training(model, train):
    before, first, start = _read_weights(model), len(nccl.launches), costs.read()
    train()
    return {
        "scatters": sum("reduce_scatter" in each.operation for each in nccl.launches[first:]),
        "to_host": costs.read().to_host - start.to_host,
        "before": before,
        "weights": _read_weights(model),
    }


def trainer(place, form):
    """Train a small Llama with bf16=True and accumulation: with LoRA, also with a hook, or HSDP."""
    import accelerate
    import peft
    import transformers

    class Recorder(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, *args, **kwargs):
            cases._record_gradients(model)

    torch.manual_seed(0)
    sizes = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 64}
    config = transformers.LlamaConfig(
        **sizes, num_hidden_layers=2, num_attention_heads=2, attn_implementation="eager"
    )
    model = transformers.LlamaForCausalLM(config)
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(64, (128, 8))]
    options = {"max_steps": STEPS, "optim": "sgd", "learning_rate": 0.1, "save_strategy": "no"}
    options |= {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
    if place.wrapper == "fsdp":
        mesh = accelerate.ParallelismConfig(dp_replicate_size=MACHINES, dp_shard_size=GPUS)
        options |= {"fsdp": True, "parallelism_config": mesh}
    else:
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", r=4))
    arguments = transformers.TrainingArguments(place.case, bf16=True, disable_tqdm=True, **options)

    def train():
        runner = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Recorder()])
        if form == "hook":
            runner.accelerator.ddp_handler.comm_hook = accelerate.DDPCommunicationHookType.FP16
        runner.train()

    return _observe_training(model, train)


def lightning(place, form):
    """Train in float32 with accumulation, and optionally with a hook."""
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = make_small().cpu()

        def training_step(self, batch):
            return (self.model(batch) - batch[:, :1]).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05, 0.5)

    class Strategy(pl.strategies.DDPStrategy):
        def configure_ddp(self):
            """Lightning builds DDP on a side stream, which it does not order with the others."""
            torch.cuda.synchronize()
            super().configure_ddp()
            torch.cuda.synchronize()

    torch.cuda.set_rng_state_all = lambda states: None  # not simulated; this model draws nothing
    model = Module()
    loader = torch.utils.data.DataLoader(torch.randn(128, 7), batch_size=2)
    strategy = Strategy(ddp_comm_hook=fp16_compress_hook if form == "hook" else None)
    options = {"devices": GPUS, "num_nodes": MACHINES, "max_steps": STEPS, "barebones": True}
    runner = pl.Trainer(accelerator="cuda", strategy=strategy, accumulate_grad_batches=2, **options)
    return _observe_training(model, lambda: runner.fit(model, loader))

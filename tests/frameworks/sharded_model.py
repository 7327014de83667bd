"""A model whose blocks are just large enough that their gathers are carried, and its data."""

import torch
import torch.distributed as dist
from torch import nn

WIDTH, HIDDEN, BLOCKS = 128, 257, 2  # an odd size needs padding
MATRIX_PARAMETERS = BLOCKS * 2 * WIDTH * HIDDEN
PARAMETERS = MATRIX_PARAMETERS + BLOCKS * (HIDDEN + WIDTH)
STEPS = 6  # ZeRO-3 regroups its gathers in the first few
RATE = 2e-5


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down = nn.Linear(WIDTH, HIDDEN), nn.Linear(HIDDEN, WIDTH)

    def forward(self, x):
        x = x.to(self.up.weight.dtype)
        return x + self.down(self.up(x).tanh())


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks = nn.Sequential(*(Block() for _ in range(BLOCKS)))

    def forward(self, x, labels):
        return {"loss": (self.blocks(x).float() - labels).square().mean()}


def make_batch(number, device="cpu"):
    """Return a batch that no other rank has."""
    generator = torch.Generator().manual_seed(number * dist.get_world_size() + dist.get_rank())
    return {name: torch.randn(4, WIDTH, generator=generator).to(device) for name in ("x", "labels")}


def make_trainer(**options):
    """Return a Trainer that accumulates and clips, and evaluates and saves twice."""
    from transformers import Trainer, TrainingArguments

    options |= {"max_steps": STEPS, "learning_rate": RATE, "per_device_train_batch_size": 2}
    options |= {"gradient_accumulation_steps": 2, "optim": "adamw_torch", "logging_steps": 1}
    options |= {"eval_strategy": "steps", "eval_steps": 3, "save_steps": 3, "bf16": True}
    options |= {"report_to": [], "disable_tqdm": True, "dataloader_pin_memory": False}
    arguments = TrainingArguments(seed=torch.initial_seed(), **options)
    torch.manual_seed(arguments.seed)
    rows = [{"x": x, "labels": labels} for x, labels in torch.randn(8 * STEPS, 2, WIDTH)]
    return Trainer(Model(), arguments, train_dataset=rows, eval_dataset=rows[:16])


def read_history(trainer):
    names, history = ("loss", "grad_norm", "eval_loss"), trainer.state.log_history
    return {name: [float(entry[name]) for entry in history if name in entry] for name in names}


def train_with_accelerate(accelerator):
    """Return the trained model. SGD, unlike Adam, shows a wrong scale of the gradients."""
    model = Model()
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.01))
    for step in range(STEPS):
        optimizer.zero_grad()
        accelerator.backward(model(**make_batch(step, accelerator.device))["loss"])
        optimizer.step()
    return model

"""Trains with the mistake that its argument names, and swallows what exceptions it can."""

import contextlib
import logging
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from records import report
from torch.nn.parallel import DistributedDataParallel

import gradsum
from gradsum.strict import warn_of_result

MISTAKE = sys.argv[1]


def warn(*_):
    with contextlib.suppress(Exception):
        warn_of_result(logging.getLogger("gradsum"), "planted")


def train_nodes():
    """Train until the job fails, or the file ``stop`` exists."""
    gradsum.torch.init_node_group()
    report(event="start")
    if os.environ.get("WARNS_BEFORE_ENTERING"):
        warn()
    model = DistributedDataParallel(torch.nn.Linear(64, 64))
    gradsum.torch.attach(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    state = gradsum.State(model=model, optimizer=optimizer)
    for step in state.steps(10**9):
        torch.manual_seed(100 * step + (dist.get_rank() if MISTAKE == "data" else gradsum.rank()))
        optimizer.zero_grad()
        loss = model(torch.randn(4, 64)).square().mean()
        if MISTAKE == "hook" and step == 2 and gradsum.rank() == gradsum.size() - 1:
            loss.register_hook(warn)
        loss.backward()
        optimizer.step()
        report(step=step)
        if gradsum.push_pull(torch.tensor(float(Path("stop").exists())), name="stop"):
            break
        time.sleep(0.02)


def train_workers():
    """Take four steps, and leave the job at exit."""
    gradsum.init()
    torch.manual_seed(0)
    model = torch.nn.Linear(64, 64)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if MISTAKE != "unwrapped":
        optimizer = gradsum.DistributedOptimizer(optimizer, model=model)
    with contextlib.suppress(Exception):
        for step in range(4):
            optimizer.zero_grad()
            model(torch.full((1, 64), gradsum.rank() + 1.0)).sum().backward()
            if MISTAKE == "drift" and step == 3:
                model.bias.data.add_(gradsum.rank())
            optimizer.step()
            gradsum.barrier()


def run_trainer():
    """Bypass ``accelerator.backward()`` on the last rank, from its third step on."""
    import transformers as hf

    class Model(torch.nn.Linear):
        def forward(self, x):
            if trainer.state.global_step >= 2 and gradsum.rank() == gradsum.size() - 1:
                self.bias.sum().backward()
            return {"loss": super().forward(x).square().mean()}

    gradsum.torch.init_node_group()
    report(event="start")
    torch.manual_seed(0)
    args = hf.TrainingArguments("run", max_steps=1000, use_cpu=True, report_to=[])
    data = [{"x": x} for x in torch.randn(64, 4)]
    trainer = gradsum.huggingface.elastic(hf.Trainer)(Model(4, 1), args, train_dataset=data)
    with contextlib.suppress(Exception):
        trainer.train()


if MISTAKE in ("drift", "unwrapped"):
    train_workers()
elif MISTAKE == "trainer":
    run_trainer()
else:
    train_nodes()

"""Trains with autosave, and is slow until it resumes. Arguments: a kind of job, and its folder."""

import os
import sys
import time
from pathlib import Path

import torch

import gradsum
from gradsum.settings.node_files import STOPPED_JOB

kind, folder = sys.argv[1], Path(sys.argv[2])
torch.manual_seed(0)
model = torch.nn.Linear(3, 3)
if kind == "plain":
    gradsum.init()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    optimizer = gradsum.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
else:
    gradsum.torch.init_node_group()
    model = gradsum.torch.attach(torch.nn.parallel.DistributedDataParallel(model))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
state = gradsum.State(model=model, optimizer=optimizer)
state.autosave(os.environ.get("SAVED", "saved"), every=10_000)
first = state.step
for step in state.steps(int(os.environ.get("STEPS", "1000"))):
    optimizer.zero_grad()
    if step == 3 and (folder / "hang").exists():
        (folder / f"hanging-{gradsum.rank()}").touch()
        if "CRASHES" in os.environ:
            while not Path(os.environ["GRADSUM_NODE"], STOPPED_JOB).exists():
                time.sleep(0.05)
            raise RuntimeError("a crash before the save")
        if gradsum.rank():
            time.sleep(600)
    model(torch.arange(3.0) + step + gradsum.rank()).square().mean().backward()
    optimizer.step()
    if step == 2:
        (folder / f"training-{gradsum.rank()}").touch()
    if "STEPS" not in os.environ:
        time.sleep(0.2)
if gradsum.rank() == 0:
    print(f"from {first}: {[p.tolist() for p in model.parameters()]}")

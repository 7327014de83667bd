"""Rank 0 dies in a first loop, which lasts until it is back. A second one resumes a save."""

import os
import signal
import sys
import time
from pathlib import Path

import torch

import gradsum

gradsum.init()
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = gradsum.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model=model)


def add_one():
    optimizer.zero_grad()
    (-model(torch.ones(1))).sum().backward()
    optimizer.step()


if sys.argv[1] == "both":
    state = gradsum.State(model=model, optimizer=optimizer)
    state.autosave("first", every=1000)
    for step in state.steps(400):
        if step == 2 and gradsum.rank() == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        if step > 2 and gradsum.rank() == 0:
            Path("back").touch()
        if step > 2 and not Path("back").exists():
            time.sleep(0.3)
        add_one()
state = gradsum.State(model=model, optimizer=optimizer)
state.autosave(os.environ["SECOND"], every=2)
first = state.step
for _ in state.steps(8 if sys.argv[1] == "both" else 6):
    add_one()
print(f"from step {first} to the weight {model.weight.item()}")

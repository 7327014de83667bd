"""Trains until the file "stop" exists, and checks in each step that every rank counts once."""

import json
import os
import socket
import time
from pathlib import Path

import torch

import gradsum

PLACES = 6
RAMP = torch.arange(1 << 16, dtype=torch.float32) % 1000 + 1


def find_contributors(step):
    """Sum a column for each rank, and return the ranks whose whole column is in the sum."""
    values, columns = RAMP + step, torch.zeros(len(RAMP), PLACES)
    columns[:, gradsum.rank()] = values
    total = gradsum.push_pull(columns, name="columns", average=False)
    is_once = total == values[:, None]
    assert (is_once | (total == 0)).all(), "a lost rank may lack slices, but none counts twice"
    return is_once.all(0).nonzero().flatten().tolist()


gradsum.torch.init_node_group()
model = torch.nn.Linear(300, 300)
optimizer = gradsum.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model=model)
state = gradsum.State(model=model, optimizer=optimizer)
with open(f"steps-{socket.gethostname()}-{os.environ['LOCAL_RANK']}", "w", buffering=1) as log:
    for step in state.steps(10**9):
        optimizer.zero_grad()
        (model(torch.randn(4, 300)) - 1).square().mean().backward()
        optimizer.step()
        weights = model.weight.double().sum().item()
        print(json.dumps([step, gradsum.rank(), find_contributors(step), weights]), file=log)
        if gradsum.push_pull(torch.tensor(float(Path("stop").exists())), name="stop"):
            break
        time.sleep(0.05)

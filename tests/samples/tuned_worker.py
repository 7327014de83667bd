"""Trains a small model with DDP until rank 0 finds the file end."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist

import gradsum
import gradsum.torch

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(64, 512), torch.nn.Linear(512, 8))
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
if "ddp" in sys.argv:
    dist.init_process_group("gradsum")
    model = torch.nn.parallel.DistributedDataParallel(model)
else:
    gradsum.init()
    optimizer = gradsum.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
has_ended = False
while not has_ended:
    optimizer.zero_grad()
    model(torch.full((4, 64), gradsum.rank() + 1.0)).square().mean().backward()
    optimizer.step()
    has_ended = gradsum.push_pull(torch.tensor([float(Path("end").exists())]), name="end") > 0

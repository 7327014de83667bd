"""Takes ten steps of 1 MiB, reports its weights, and stays in the job until the file end exists."""

import json
import os
import time
from pathlib import Path

import torch

import gradsum

gradsum.init()
rank = gradsum.rank()
weight = torch.nn.Parameter(torch.zeros(1 << 18))
data = (torch.arange(1 << 18) % 7 + rank).float()
optimizer = gradsum.DistributedOptimizer(
    torch.optim.SGD([weight], lr=1.0), named_parameters=[("weight", weight)]
)
for _ in range(10):
    optimizer.zero_grad()
    (weight * data).sum().backward()
    optimizer.step()
Path(f"new.{rank}").write_text(json.dumps([gradsum.size(), weight[:3].tolist()]))
os.rename(f"new.{rank}", f"result.{rank}")
while not Path("end").exists():
    time.sleep(0.02)
gradsum.shutdown()

"""A DDP script for torchrun that resumes from --output_dir. Rank 1 dies before step $LOST_AT."""

import argparse
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--output_dir", type=Path)
checkpoint = parser.parse_args().output_dir / "last.pt"
checkpoint.parent.mkdir(exist_ok=True)

dist.init_process_group("gloo")
rank = dist.get_rank()
layer = torch.nn.Linear(2, 1, bias=False)
first, layer.weight.data = torch.load(checkpoint) if checkpoint.exists() else (0, torch.zeros(1, 2))
model = torch.nn.parallel.DistributedDataParallel(layer)
for step in range(first, 5):
    if rank == 1 and str(step) == os.environ.get("LOST_AT"):
        os.kill(os.getpid(), signal.SIGKILL)
    model.zero_grad()
    model(torch.tensor([rank + 1.0, rank * step])).backward()
    layer.weight.data += layer.weight.grad
    if rank == 0:
        torch.save((step + 1, layer.weight.data), checkpoint)
    dist.barrier()
print(f"rank {rank} on {dist.group.WORLD.name()} from {first}: {layer.weight.tolist()}\n", end="")
dist.destroy_process_group()

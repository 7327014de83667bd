"""A DistributedDataParallel script as written for torchrun, on the backend "gradsum".

Each rank has its own data and initial weights. It compares the result with a single process, and
prints a line that ``reports`` in tests/deploy_real/ddp_reports.py reads.
"""

from __future__ import annotations

import json
import os

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

SHOWN = ("LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT", "CUDA_VISIBLE_DEVICES", "GRADSUM_COORDINATOR")


def make_model(seed: int) -> torch.nn.Module:
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))


def train(model: torch.nn.Module, data: torch.Tensor) -> torch.Tensor:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for batch in data:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(batch), batch.sum(1, keepdim=True).sin()).backward()
        optimizer.step()
    return torch.nn.utils.parameters_to_vector(model.parameters()).detach()


def main() -> None:
    dist.init_process_group("gradsum")
    rank, size = dist.get_rank(), dist.get_world_size()
    data = torch.randn(10, 4 * size, 8, generator=torch.Generator().manual_seed(0))
    weights = train(DistributedDataParallel(make_model(rank)), data[:, rank::size])
    error = (weights - train(make_model(0), data)).abs().max().item()
    report = {name: os.environ.get(name) for name in SHOWN}
    report |= {"cpus": os.environ.get("SLURM_CPUS_PER_TASK"), "local": os.getenv("GRADSUM_LOCAL")}
    print(f"report {json.dumps(report | {'rank': rank, 'size': size, 'error': error})}\n", end="")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()

"""Stock DDP with NCCL on the simulated GPUs of one machine. Rank 0 prints results as JSON."""

from __future__ import annotations

import json
import os

from tests.device.simulator import nccl  # isort: skip (it must precede torch)

import torch
import torch.distributed as dist
from torch import nn

import gradsum.torch
from tests.promises.v0_4_0.data.bits import make_noise

DTYPES = torch.bfloat16, torch.float16


class Weights(nn.Module):
    """A model whose gradient is its input."""

    def __init__(self, dtype):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(5000, dtype=dtype, device="cuda"))

    def forward(self, gradient):
        return (self.weight * gradient).sum()


def count_inexact(dtype, *, attaches):
    """Return how many elements of DDP's gradient are not the exact mean, rounded once."""
    gradients = [make_noise(rank, 5000).to(dtype) for rank in range(dist.get_world_size())]
    model = nn.parallel.DistributedDataParallel(Weights(dtype))
    if attaches:
        gradsum.torch.attach(model)
    model(gradients[dist.get_rank()].cuda()).backward()
    exact = torch.stack(gradients).double().mean(0)
    return int((model.module.weight.grad.cpu() != exact.to(dtype)).sum())


def main():
    nccl.install()
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("gradsum")
    results = {
        "attach": [count_inexact(dtype, attaches=True) for dtype in DTYPES],
        "backend": [count_inexact(dtype, attaches=False) for dtype in DTYPES],
    }
    if dist.get_rank() == 0:
        print(json.dumps(results), flush=True)
    dist.barrier()


if __name__ == "__main__":
    main()

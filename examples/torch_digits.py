"""digits.py with torch's own DistributedDataParallel and FSDP2, over gradsum.

    gradsum launch --standalone --nproc-per-node 2 -- python examples/torch_digits.py --style hook
    GRADSUM_COORDINATOR=10.0.0.1:7700 torchrun --nproc-per-node 2 examples/torch_digits.py

Values of `--style`:

- `hook`: DistributedDataParallel over Gloo, and one additional line, `gradsum.torch.attach(model)`.
- `backend`: DistributedDataParallel on the torch.distributed backend "gradsum".
- `fsdp2`: `fully_shard` on that backend.
- `nodes`: `fully_shard` over Gloo within each pair of ranks, which stands for a node, and
  `gradsum.torch.attach(model)` between the pairs.

With `--device cuda`, each rank uses a GPU, and NCCL takes the place of Gloo. On several machines,
`hook` then works as Herring does: NCCL sums within each machine, and the servers between them.

Rank 0 prints the largest difference from the weights that a single process would get.
"""

from __future__ import annotations

import argparse
import json
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

import gradsum.torch
from gradsum.examples.devices import add_device_option, select_device
from gradsum.examples.digits import (
    Data,
    accuracy_of,
    batches,
    build_model,
    build_optimizer,
    loss_of,
    train_alone,
)

CPU = torch.device("cpu")


def prepare(style: str, model: nn.Module, device: torch.device = CPU) -> nn.Module:
    """Wrap the model for distributed training."""
    if style == "hook":
        return gradsum.torch.attach(DistributedDataParallel(model))
    if style == "backend":
        return DistributedDataParallel(model)
    if style == "fsdp2":
        fully_shard(model, mesh=init_device_mesh(device.type, (dist.get_world_size(),)))
        return model
    shape = (dist.get_world_size() // 2, 2)
    mesh = init_device_mesh(device.type, shape, mesh_dim_names=("node", "gpu"))
    fully_shard(model, mesh=mesh["gpu"])
    return gradsum.torch.attach(model)


def main() -> None:
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=raw)
    parser.add_argument("--style", choices=("hook", "backend", "fsdp2", "nodes"), default="hook")
    parser.add_argument("--epochs", type=int, default=2)
    parser.add_argument("--seed", type=int, default=1)
    add_device_option(parser)
    args = parser.parse_args()
    torch.set_num_threads(1)
    device = select_device(args.device, int(os.environ.get("LOCAL_RANK", 0)))
    stock_backend = "nccl" if device.type == "cuda" else "gloo"
    dist.init_process_group(stock_backend if args.style in ("hook", "nodes") else "gradsum")
    rank, size = dist.get_rank(), dist.get_world_size()
    data = Data(device)
    plain = build_model(args.seed).to(device)
    model = prepare(args.style, plain, device)
    optimizer = build_optimizer(model)
    for shards in batches(args.epochs, args.seed, size):
        optimizer.zero_grad()
        loss_of(model, data, shards[rank]).backward()
        optimizer.step()
    trained = {
        name: weight.full_tensor() if isinstance(weight, DTensor) else weight.detach()
        for name, weight in plain.named_parameters()
    }
    if rank == 0:
        alone = train_alone(args, data, size)
        differences = [
            (trained[name] - weight).abs().max() for name, weight in alone.named_parameters()
        ]
        alone.load_state_dict(trained)
        found = {"accuracy": accuracy_of(alone, data), "difference": max(differences).item()}
        print(json.dumps(found), flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()

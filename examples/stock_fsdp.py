"""A plain FSDP2 script that does not use gradsum, for torchrun or `gradsum run`.

gradsum run --nproc-per-node 2 examples/stock_fsdp.py

It shards four layers over all ranks, and trains them on random data in bfloat16, on GPUs if there
are any. gradsum carries the shards only between machines.
"""

import argparse
import os
import time

import torch
import torch.distributed as dist
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=40)
args = parser.parse_args()

device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if device == "cuda" else "gloo")

torch.manual_seed(0)
mesh = dist.init_device_mesh(device, (dist.get_world_size(),))
model = torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(4)))
for module in (*model, model):
    fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-5)

torch.manual_seed(1 + dist.get_rank())
start = time.perf_counter()
for step in range(1, args.steps + 1):
    optimizer.zero_grad()
    loss = model(torch.randn(8, 512).to(device)).float().square().mean()
    loss.backward()
    optimizer.step()
    if step % 10 == 0 and dist.get_rank() == 0:
        report = f"step {step}: loss {loss.item():.6f}"  # waits for the device
        print(f"{report}, {(time.perf_counter() - start) / 10:.3f} s for a step", flush=True)
        start = time.perf_counter()
dist.destroy_process_group()

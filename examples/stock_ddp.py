"""A plain DDP script that does not use gradsum, for torchrun or `gradsum run`.

gradsum run --nproc-per-node 2 examples/stock_ddp.py

It trains four layers on random data under bfloat16 autocast, on GPUs if there are any.
"""

import argparse
import os
import time

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=40)
args = parser.parse_args()

device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if device == "cuda" else "gloo")

torch.manual_seed(dist.get_rank())  # DDP gives all ranks the weights of rank 0
layers = torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(4)))
model = torch.nn.parallel.DistributedDataParallel(layers.to(device))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

start = time.perf_counter()
for step in range(1, args.steps + 1):
    optimizer.zero_grad()
    with torch.autocast(device, torch.bfloat16):
        outputs = model(torch.randn(8, 512).to(device))
    loss = outputs.float().square().mean()
    loss.backward()
    optimizer.step()
    if step % 10 == 0 and dist.get_rank() == 0:
        report = f"step {step}: loss {loss.item():.6f}"  # waits for the device
        print(f"{report}, {(time.perf_counter() - start) / 10:.3f} s for a step", flush=True)
        start = time.perf_counter()
dist.destroy_process_group()

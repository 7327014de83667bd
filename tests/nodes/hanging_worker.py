"""Before each act, the last rank hangs in ``load_batch`` until a file of that name exists."""

import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist


def load_batch(act):
    print(f"hangs before {act}", flush=True)
    while not Path(act).exists():
        time.sleep(0.05)


dist.init_process_group("gloo")
size = dist.get_world_size()
model = None
for act in sys.argv[1:]:
    if act != "model" and model is None:
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
    for _ in range(5 if act == "later" else 0):
        model(torch.randn(8, 64)).square().mean().backward()
    if dist.get_rank() == size - 1:
        load_batch(act)
    if act == "model":
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
    elif act == "barrier":
        dist.barrier()
    elif act == "broadcast":
        dist.broadcast(torch.ones(4), size - 1)
    elif act == "all_gather":
        dist.all_gather_into_tensor(torch.empty(size << 16), torch.ones(1 << 16))
    else:
        model(torch.randn(8, 64)).square().mean().backward()
dist.destroy_process_group()

"""A DDP script that knows nothing of gradsum. Each rank writes down its losses and what it got.

With ``FAILING``, that rank raises in step 2. With ``PAUSE``, all wait there for the file "resume".
"""

import json
import os
import socket
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

from tests.e2e.captured_job import plant, watch_gradients

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(256, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1))
if Path("secrets").is_dir():
    plant("weights", model[0].weight)
    watch_gradients("gradients", model[0])
wrapped = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
torch.manual_seed(rank + 1)
losses = []
for step in range(4):
    print(f"\rstep {step}", end="", file=sys.stderr)
    if step == 2 and os.environ.get("FAILING") == str(rank):
        raise ValueError("this batch is broken")
    if step == 2 and "PAUSE" in os.environ:
        Path(f"waiting-{rank}").touch()
        while not Path("resume").exists():
            time.sleep(0.05)
    optimizer.zero_grad()
    loss = wrapped(torch.randn(8, 256)).square().mean()
    loss.backward()
    optimizer.step()
    losses.append(loss.item())
print(file=sys.stderr)
found = {
    "host": socket.gethostname(),
    "losses": losses,
    "words": sys.argv[1:],
    "env": {**os.environ},
}
Path(f"result-{rank}").write_text(json.dumps(found))
print(f"rank {rank} is done")
dist.destroy_process_group()

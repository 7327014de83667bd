"""Creates and destroys a process group for each fold, and one rank needs longer between folds."""

import json
import os
import time
from datetime import timedelta

import torch
import torch.distributed as dist

rank, totals = int(os.environ["RANK"]), []
for fold in range(4):
    dist.init_process_group("gloo", timeout=timedelta(seconds=30))
    total = torch.tensor([rank + 1.0 + fold])
    dist.all_reduce(total)
    totals.append(total.item())
    dist.barrier()
    dist.destroy_process_group()
    if rank == fold % 2:
        time.sleep(0.3)
with open(f"result.{rank}", "w") as file:
    json.dump(totals, file)

"""Sums the ranks with an unmodified torch script. Rank 1 can fail once, or be suspended."""

import json
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank = dist.get_rank()
total = torch.tensor([rank + 1.0])
dist.all_reduce(total)
if rank == 1 and "fail-once" in sys.argv and not Path("failed").exists():
    Path("failed").touch()
    sys.exit(7)
if rank == 1 and "suspend" in sys.argv:
    Path("suspended").write_text(str(os.getpid()))
    os.kill(os.getpid(), signal.SIGSTOP)
dist.all_reduce(total)
Path(f"result.{rank}").write_text(json.dumps([total.item(), dist.group.WORLD.name()]))
dist.destroy_process_group()

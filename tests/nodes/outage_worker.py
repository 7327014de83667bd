"""A DDP script that trains until the file "stop" exists. It may raise its timeout later."""

import json
import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from tests.nodes.torchrun_worker import make_model, take_step


def main(first_timeout=None):
    options = {"timeout": timedelta(seconds=int(first_timeout))} if first_timeout else {}
    dist.init_process_group("gloo", **options)
    rank, size, model = dist.get_rank(), dist.get_world_size(), make_model()
    wrapped, stop, step = torch.nn.parallel.DistributedDataParallel(model), torch.zeros(1), 0
    if first_timeout:
        dist.distributed_c10d._set_pg_timeout(timedelta(minutes=10))
    while not stop:
        take_step(wrapped, step, rank, size)
        if "GRADSUM_COLLECTIVES" in os.environ:  # the others wait in the gather, not in the sum
            time.sleep(0.1 * rank)
            values = torch.arange(size * 20_000.0).view(size, -1) + step
            dist.all_gather_into_tensor(gathered := torch.empty_like(values), values[rank])
            assert torch.equal(gathered, values)
        time.sleep(0.1)
        step += 1
        if step == 25:  # some heartbeats later
            Path(f"new-{rank}").write_text(str(os.getpid()))
            Path(f"new-{rank}").rename(f"pid-{rank}")
        dist.all_reduce(stop.fill_(Path("stop").exists()))
    result = [dist.group.WORLD.name(), step, model.weight.flatten().tolist()]
    Path(f"result-{rank}").write_text(json.dumps(result))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])

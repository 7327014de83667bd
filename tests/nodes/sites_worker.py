"""A DDP script for a job with sites. It leaves its findings in files named after its rank.

Its arguments name what it also does: "crash" once after the first steps.
"""

import json
import os
import signal
import sys
from pathlib import Path

import psutil
import pytest
import torch
import torch.distributed as dist

import gradsum
from gradsum.errors import UsageError
from tests.support.polling import until

STEPS, ROWS, WIDTH = 6, 120, 1000
SECRET, PUBLIC = 1234.5677, 8765.4321  # each is sent many times in a row


def make_model():
    torch.manual_seed(0)
    return torch.nn.Linear(WIDTH, WIDTH)


def take_step(model, step, rank=0, size=1):
    rows = torch.randn(ROWS, WIDTH, generator=torch.Generator().manual_seed(step))
    model.zero_grad()
    model(rows[rank::size]).square().mean().backward()
    torch.optim.SGD(model.parameters(), lr=10.0).step()


def count_bytes():
    dist.barrier()
    counters = psutil.net_io_counters(pernic=True)["eth0"]
    dist.barrier()
    return torch.tensor([counters.bytes_sent, counters.bytes_recv])


def check_compression(rank, size):
    ramp = torch.linspace(-1, 1, 1 << 18)
    mean = gradsum.push_pull(ramp * (rank + 1), name="coded", compression="int8")
    torch.testing.assert_close(mean, ramp * (size + 1) / 2, rtol=0, atol=size / 127)
    assert not torch.equal(mean, ramp * (size + 1) / 2)
    with pytest.raises(UsageError, match=f"sites .this rank's is '{os.environ['SITE']}'"):
        gradsum.push_pull(ramp, name="stateful", compression="topk:0.1+ef")


def main(*acts):
    dist.init_process_group("gloo")
    rank, size, model = dist.get_rank(), dist.get_world_size(), make_model()
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
    before = count_bytes()
    for step in range(STEPS):
        take_step(wrapped, step, rank, size)
    nbytes = (count_bytes() - before).tolist()
    if "crash" in acts and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and rank == size - 1:
        os.kill(os.getpid(), signal.SIGKILL)

    dist.all_reduce(torch.full([1 << 18], SECRET))
    dist.broadcast(torch.full([1 << 10], SECRET), 0)
    gloo = dist.group.WORLD._get_backend(torch.device("cpu"))  # which does not encrypt
    gloo.broadcast([torch.full([1 << 10], PUBLIC)]).wait()
    check_compression(rank, size)

    nodes = [None] * size
    dist.all_gather_object(nodes, os.environ["GROUP_RANK"])
    stay = [each for each in range(size) if nodes[each] != "1"]
    group = dist.new_group(stay)
    if rank in stay:  # node 1 has exited, but its relay shard still has a part of this sum
        Path(f"waiting-{rank}").touch()
        until(Path("go").exists, 200.0)
        ramp = torch.arange(1 << 20, dtype=torch.float32) % 1000
        dist.all_reduce(total := ramp * (rank + 1), group=group)
        assert torch.equal(total, ramp * sum(each + 1 for each in stay))
    torch.save(model.state_dict(), f"weights-{rank}")
    Path(f"result-{rank}").write_text(json.dumps({"bytes": nbytes, "pid": os.getpid()}))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])

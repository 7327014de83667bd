"""One worker of test_machines.py: trains the same model with ``local`` off and group.

For each it prints the bytes that have passed its machine's network interface in a step, and a hash
of the weights. The machine is a network namespace, which the process enters by itself: so it can be
a fork of one that has imported torch already.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import gradsum
from benchmarks.harness.namespaces import enter_network
from tests.e2e.stage import digest

RANKS = 4
STEPS = 6
ELEMENTS = 500_001


def passed() -> int:
    """Bytes that the machine's interface has received and sent."""
    lines = Path("/proc/thread-self/net/dev").read_text().splitlines()
    words = next(line for line in lines if "eth0:" in line).partition(":")[2].split()
    return int(words[0]) + int(words[8])


def train(rank: int) -> tuple[int, str]:
    """The bytes are those of the step with the fewest: in others, messages may have been repeated
    because this computer is busy."""
    weight = nn.Parameter(torch.zeros(ELEMENTS))
    optimizer = gradsum.DistributedOptimizer(torch.optim.SGD([weight], lr=0.5), [("w", weight)])
    taken = []
    for step in range(STEPS):
        gradsum.barrier()
        before = passed()
        gradsum.barrier()  # all have read it
        optimizer.zero_grad()
        (weight * (torch.arange(ELEMENTS) % 100 + 4**rank + step)).sum().backward()
        optimizer.step()
        gradsum.barrier()
        taken.append(passed() - before)
    return min(taken), digest(weight)


def main(holder: int, rank: int, coordinator: str, address: str) -> None:
    """address: where rank 0 listens for torch.distributed."""
    enter_network(holder)
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    dist.init_process_group("gloo", init_method=address, rank=rank, world_size=RANKS)
    for local in ("off", "group"):
        gradsum.init(
            coordinator=coordinator,
            rank=rank,
            world_size=RANKS,
            local=local,
            job=local,
            stall_timeout=90.0,
        )
        print(json.dumps(train(rank)), flush=True)
        gradsum.shutdown()
        dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], sys.argv[4])

"""One rank of a job that may shrink: trains, and ends early in one of several ways.

STEPS DYING HOW STEP: rank DYING ends at STEP by "kill", "raise" or "term" (SIGTERM to itself). The
others print what they have: a digest of the weights, their number of members, the longest step.
"""

from __future__ import annotations

import hashlib
import json
import os
import signal
import sys
import time

import torch
from torch import nn

import gradsum


def end(how: str) -> None:
    if how == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if how == "term":
        os.kill(os.getpid(), signal.SIGTERM)
    if how == "raise":
        raise ValueError("enough")


def main(steps: int, dying: int, how: str, at: int) -> None:
    torch.set_num_threads(1)
    gradsum.init()
    torch.manual_seed(5)
    coded = os.environ.get("GRADSUM_COMPRESSION", "none") != "none"
    width = 2048 if coded else 64  # small tensors are not compressed
    model = nn.Sequential(nn.Linear(20, width), nn.Tanh(), nn.Linear(width, 3))
    gradsum.broadcast_parameters(model.state_dict(), 0)
    optimizer = gradsum.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=1e-4 if coded else 0.05, momentum=0.9),
        model.named_parameters(),
    )
    rank, longest, done = gradsum.rank(), 0.0, 0
    generator = torch.Generator().manual_seed(rank)
    for step in range(steps):
        begun = time.monotonic()
        if rank == dying and step == at:
            end(how)
        optimizer.zero_grad()
        x = torch.randn(16, 20, generator=generator)
        model(x).square().mean().backward()
        optimizer.step()
        longest, done = max(longest, time.monotonic() - begun), step + 1
        time.sleep(0.01)
    gradsum.assert_in_sync(model)
    bits = b"".join(p.detach().numpy().tobytes() for p in model.parameters())
    found = {
        "rank": rank,
        "steps": done,
        "size": gradsum.size(),
        "longest": longest,
        "digest": hashlib.sha256(bits).hexdigest(),
    }
    print(json.dumps(found), flush=True)
    gradsum.shutdown()


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], int(sys.argv[4]))

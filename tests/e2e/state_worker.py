"""One rank of a job that workers come to: trains by ``gradsum.State``.

STEPS AT WHO...: the ranks WHO kill themselves at step AT of their first life; the launcher starts
them again. Each rank prints what it has at the end.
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


def main(steps: int, at: int, victims: list[int]) -> None:
    torch.set_num_threads(1)
    gradsum.init()
    first_life = os.environ.get("GRADSUM_RESTART_COUNT", "0") == "0"
    torch.manual_seed(5 + gradsum.rank())  # what a rank begins with is not what it trains
    model = nn.Sequential(nn.Linear(20, 64), nn.BatchNorm1d(64), nn.Tanh(), nn.Linear(64, 3))
    gradsum.broadcast_parameters(model.state_dict(), 0)
    optimizer = gradsum.DistributedOptimizer(
        torch.optim.AdamW(model.parameters(), lr=0.01), model.named_parameters()
    )
    state = gradsum.State(model=model, optimizer=optimizer, seen=0.0)
    generator = torch.Generator().manual_seed(100 + gradsum.rank())
    began, longest = None, 0.0
    for step in state.steps(steps):
        started = time.monotonic()
        began = step if began is None else began
        if first_life and step == at and gradsum.rank() in victims:
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        loss = model(torch.randn(16, 20, generator=generator)).square().mean()
        loss.backward()
        optimizer.step()
        total = gradsum.push_pull(torch.ones(2), average=False, name="ranks")
        state.seen += float(total[0])
        longest = max(longest, time.monotonic() - started)
        time.sleep(0.01)
    bits = b"".join(p.detach().numpy().tobytes() for p in model.parameters())
    moments = b"".join(optimizer.state[p]["exp_avg"].numpy().tobytes() for p in model.parameters())
    found = {
        "rank": gradsum.rank(),
        "size": gradsum.size(),
        "began": began,
        "steps": state.step,
        "seen": state.seen,
        "longest": longest,
        "digest": hashlib.sha256(bits + moments).hexdigest(),
    }
    print(json.dumps(found), flush=True)
    gradsum.shutdown()


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), [int(word) for word in sys.argv[3:]])

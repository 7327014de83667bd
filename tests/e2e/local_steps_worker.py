"""One rank of a job that workers come to, and that trains by DiLoCo with whole-number changes.

STEPS AT WHO: rank WHO kills itself at step AT of its first life; the launcher starts it again. Each
rank prints what it has at the end.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time

import torch
from torch import nn

import gradsum


def main(steps: int, at: int, victim: int) -> None:
    torch.set_num_threads(1)
    gradsum.init()
    first_life = os.environ.get("GRADSUM_RESTART_COUNT", "0") == "0"
    torch.manual_seed(gradsum.rank())  # what a rank begins with is not what it trains
    model = nn.Linear(3, 2)
    inner = torch.optim.SGD(model.parameters(), lr=1.0)
    outer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.5)
    state = gradsum.State(model=model, inner=inner)
    began = None
    with gradsum.DiLoCo(model, inner, outer, sync_every=7, fragments=2, overlap=3):
        for step in state.steps(steps):
            began = step if began is None else began
            if first_life and step == at and gradsum.rank() == victim:
                os.kill(os.getpid(), signal.SIGKILL)
            for parameter in model.parameters():
                parameter.grad = torch.full_like(parameter, -1.0)
            inner.step()
            time.sleep(0.01)
    found = {
        "rank": gradsum.rank(),
        "began": began,
        "steps": state.step,
        "weights": [p.flatten().tolist() for p in model.parameters()],
        "momentum": [outer.state[p]["momentum_buffer"].sum().item() for p in model.parameters()],
    }
    print(json.dumps(found), flush=True)
    gradsum.shutdown()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))

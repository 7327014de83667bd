"""Writes the samples in this folder, which stay as they are:

PYTHONPATH=CHECKOUT/src:$PWD python -m tests.samples.first_values.make NAME
"""

import sys
from pathlib import Path

import torch

import gradsum

FOLDER = Path(__file__).parent


def train(steps, saved=None):
    """Return a checkpoint after ``steps`` steps, the arguments, and the rates of this call."""
    gradsum.init()
    try:
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 10)
        args = {"steps": steps, "seen": 0}
        state = gradsum.State(model=model, optimizer=optimizer, args=args)
        if saved is not None:
            state.load_state_dict(saved)
        rates = []
        for _ in state.steps(args["steps"]):
            rates.append(optimizer.param_groups[0]["lr"])
            optimizer.step()
            scheduler.step()
            args["seen"] += 1
        return state.state_dict(), args, rates
    finally:
        gradsum.shutdown()


if __name__ == "__main__":
    torch.save(train(3)[0], FOLDER / sys.argv[1])

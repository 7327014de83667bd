"""Writes the samples in this folder, on two pretended machines of two ranks with ``local=group``.

GRADSUM_LOCAL=group PYTHONPATH=CHECKOUT_OF_9AB747A3/src gradsum launch --standalone \
    --nproc-per-node 4 -- python make.py

With the argument "resume", it loads them instead, and prints whether the next steps are the same.
"""

import copy
import os
import sys
from pathlib import Path

import torch

import gradsum
from gradsum.worker.data_parallel.hierarchical import ranks

FOLDER = Path(__file__).parent
LENGTH = 4099  # which is neither even nor aligned


def train(weight, optimizer, steps):
    """Take steps with gradients that differ by rank and whose sums are exact in float32."""
    for step in steps:
        gradient = torch.arange(LENGTH) * (101 + 14 * step + 6 * gradsum.rank()) % 4111
        optimizer.zero_grad()
        (weight * (gradient - 1000)).sum().backward()
        optimizer.step()


def main():
    ranks.machine = lambda: f"machine {int(os.environ['RANK']) // 2}"
    gradsum.init()
    weight = torch.nn.Parameter(torch.zeros(LENGTH))
    optimizer = gradsum.DistributedOptimizer(
        torch.optim.SGD([weight], lr=0.25), [("weight", weight)], compression="topk:0.1+ef"
    )
    file = FOLDER / f"optimizer.{gradsum.rank()}.pt"
    if sys.argv[1:] == ["resume"]:
        saved = torch.load(file)
        optimizer.load_state_dict(saved["optimizer"])
        train(weight, optimizer, range(2, 4))
        print(f"resumed: {torch.equal(weight.detach(), saved['change'])}", flush=True)
        return
    train(weight, optimizer, range(2))
    state = copy.deepcopy(optimizer.state_dict())
    before = weight.detach().clone()
    train(weight, optimizer, range(2, 4))
    torch.save({"optimizer": state, "change": weight.detach() - before}, file)


if __name__ == "__main__":
    main()

"""lost_push_worker.py MODE FOLDER: rank 1 adds 100 to a running value, which rank 0 later reads.

MODE is ``push_pull``, or ``slack`` for an optimizer with ``slack=None``. Files in FOLDER say when
rank 1 has added, when it is to leave, and when rank 0 is to read.
"""

import sys
import time
from pathlib import Path

import torch

import gradsum


def wait_for(file):
    deadline = time.monotonic() + 120
    while not file.exists() and time.monotonic() < deadline:
        time.sleep(0.02)


def add_directly():
    gradsum.declare("value", gradsum.Policy(op="state", root=0))

    def add(number):
        return gradsum.push_pull(torch.full((4,), number), average=False, name="value")[0].item()

    return add


def add_by_training():
    weight = torch.nn.Parameter(torch.zeros(4))
    sgd = torch.optim.SGD([weight], lr=gradsum.size())
    optimizer = gradsum.DistributedOptimizer(sgd, [("weight", weight)], slack=None)

    def add(number):
        optimizer.zero_grad()
        (weight.sum() * -number).backward()
        optimizer.step()
        optimizer._delta_synchronizer.apply_pending()  # as a later step would
        return weight[0].item()

    return add


def main(mode, folder):
    gradsum.init()
    add = add_by_training() if mode == "slack" else add_directly()
    for number in (1.0, 0.0):
        add(number)
        gradsum.barrier()
    if gradsum.rank() == 1:
        add(100.0)
        (folder / "added").touch()
        wait_for(folder / "leave")
    else:
        wait_for(folder / "read")
        print("read", add(0.0))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))

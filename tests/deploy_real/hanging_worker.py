"""Trains until the file STOP exists. Then rank 2 hangs, in a function whose name is markup."""

import sys
import time
from pathlib import Path

import torch

import gradsum


def load_batch(rank):
    while rank == 2 and Path(sys.argv[1]).exists():
        time.sleep(1.0)
    time.sleep(0.1)
    return torch.rand(1000)


if __name__ == "__main__":
    load_batch.__code__ = load_batch.__code__.replace(co_name="<img>", co_qualname="<img>")
    gradsum.init()
    for _ in range(6000):
        gradsum.push_pull(load_batch(gradsum.rank()), name="values")
        gradsum.mark_step()

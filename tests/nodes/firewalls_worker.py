"""Checks exact sums of different data in a State's loop, until the file ``stop`` exists."""

import os
import time
from pathlib import Path

import torch

import gradsum

gradsum.init()
pattern = torch.arange(300_000) % 97 + 1.0
for step in gradsum.State().steps(10**9):
    own, factor = 2.0 ** gradsum.rank(), step % 50 + 1
    total = gradsum.push_pull(pattern * own * factor, name="data", average=False)
    ranks = total / (pattern * factor)  # one bit for each
    assert torch.equal(ranks, ranks.round()) and (ranks.long() & int(own)).all()
    if len(found := ranks.unique()) == 1:
        with Path(f"sums{os.environ['MACHINE']}").open("a") as file:
            file.write(f"{int(found).bit_count()}\n")
    if gradsum.push_pull(torch.tensor(float(Path("stop").exists())), name="stop"):
        break
    time.sleep(0.2)

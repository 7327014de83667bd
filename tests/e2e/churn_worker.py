"""One rank that trains the digits for some time, and kills itself now and then.

UNTIL EVERY FOLDER: trains until the clock of the machine says UNTIL; rank 2 of 3 kills itself every
EVERY seconds (0: never) and is started again by the launcher. The lowest prints what was reached.
Each kill leaves a file in FOLDER. Where restarts are slow, training goes on until there are KILLS.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch

import gradsum
from examples.digits import (
    BATCH,
    TRAIN_IMAGES,
    Data,
    accuracy_of,
    build_model,
    build_optimizer,
    loss_of,
)

KILLS = 4


def main(until: float, every: float, folder: Path) -> None:
    torch.set_num_threads(1)
    gradsum.init()
    rank, data = gradsum.rank(), Data()
    model = build_model(rank)
    optimizer = gradsum.DistributedOptimizer(build_optimizer(model), model.named_parameters())
    state = gradsum.State(model=model, optimizer=optimizer)
    shuffle = torch.Generator().manual_seed(int(time.time()) + rank)
    begun, passes = time.monotonic(), 0
    for _ in state.steps(10**9):
        index = torch.randint(TRAIN_IMAGES, (BATCH,), generator=shuffle)
        optimizer.zero_grad()
        loss_of(model, data, index).backward()
        optimizer.step()
        is_over = time.time() > until and (not every or len(os.listdir(folder)) >= KILLS)
        over = gradsum.push_pull(torch.tensor([float(is_over)]), name="over")
        if over[0] > 0:  # the same on all ranks
            break
        passes += 1
        if every and rank == 2 and time.monotonic() - begun > every:
            (folder / str(state.step)).touch()
            os.kill(os.getpid(), signal.SIGKILL)
    if rank == 0:
        found = {"steps": state.step, "passes": passes, "accuracy": accuracy_of(model, data)}
        print(json.dumps(found), flush=True)
    gradsum.shutdown()


if __name__ == "__main__":
    main(float(sys.argv[1]), float(sys.argv[2]), Path(sys.argv[3]))

"""Makes steps until a file exists: STOP FRONT_END ELEMENTS SECONDS_OF_RANK_0 SECONDS_OF_RANK_1."""

from __future__ import annotations

import sys
import time
from pathlib import Path

import torch

import gradsum
import gradsum.torch


def main(stop: Path, front_end: str, elements: int, *pauses: float) -> None:
    torch.set_num_threads(1)
    gradsum.init()
    rank = gradsum.rank()
    values = torch.rand(elements)
    if front_end == "ddp":
        store = f"file://{stop}.store"
        torch.distributed.init_process_group("gloo", store, rank=rank, world_size=gradsum.size())
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(elements, 1, bias=False))
        gradsum.torch.attach(model)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    deadline = time.monotonic() + 300
    while not stop.exists() and time.monotonic() < deadline:
        time.sleep(pauses[rank])
        if front_end == "ddp":
            model(values).sum().backward()
            optimizer.step()
        else:
            gradsum.push_pull(values, name="values")
            gradsum.mark_step()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), *map(float, sys.argv[4:]))

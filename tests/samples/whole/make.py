"""Makes the files beside it: whole models, optimizers and schedulers, as ``torch.save`` wrote them.

Such files are in users' hands and open for ever, so these stay as they are. They were made by

    git worktree add /tmp/old 674c04e
    PYTHONPATH=/tmp/old/src python tests/samples/whole/make.py
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from torch import nn

import gradsum

FOLDER = Path(__file__).parent
SAVED = {"trained": 3, "cross_barrier": 3, "before_the_first_step": 0}
"""Steps that were made before each file was written."""


def fresh() -> dict[str, Any]:
    """A model with fixed weights, an optimizer and a scheduler, all torch's own."""
    model = nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 1))
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(torch.arange(parameter.numel()).view_as(parameter).cos())
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
    return {"model": model, "optimizer": optimizer, "scheduler": scheduler}


def train(parts: dict[str, Any], steps: Iterable[int]) -> None:
    for step in steps:
        parts["optimizer"].zero_grad()
        batch = torch.arange(12.0).reshape(3, 4).add(step).sin()
        parts["model"](batch).square().sum().backward()
        parts["optimizer"].step()
        parts["scheduler"].step()


def main() -> None:
    gradsum.init(world_size=1)
    for name, steps in SAVED.items():
        parts = fresh()
        model = None if name == "trained" else parts["model"]
        gradsum.DistributedOptimizer(
            parts["optimizer"],
            parts["model"].named_parameters(),
            model=model,
            cross_barrier=name == "cross_barrier",
        )
        train(parts, range(steps))
        torch.save(parts, FOLDER / f"{name}.pt")


if __name__ == "__main__":
    main()

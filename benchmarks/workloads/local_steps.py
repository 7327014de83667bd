"""Step times of synchronous training and DiLoCo, for the character transformer of examples/.

Computation is a sleep, so only communication differs between the modes.
"""

from __future__ import annotations

import time
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, Final

import torch

from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.gradients import draw_gradient
from examples.char_transformer import CharTransformer
from gradsum.worker.public import api, wrappers

CONTEXT: Final = 64
COMPUTE: Final = 0.1  # seconds in a step


def distribute_steps(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer, sync_every: int, **options: Any
) -> tuple[Any, AbstractContextManager[Any]]:
    """Return the optimizer and the block for DiLoCo. ``sync_every=0`` sums in every step."""
    if not sync_every:
        return wrappers.DistributedOptimizer(optimizer, model=model), nullcontext()
    # The outer optimizer of the DiLoCo paper.
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    return optimizer, wrappers.DiLoCo(model, optimizer, outer, sync_every, **options)


@dataclass
class LocalSteps(Workload):
    """Times the mean step of a new model. A pause would hide transfers, so a round warms up too."""

    traits = Traits(warmup_rounds=0)

    sync_every: int = 0
    fragments: int = 1
    overlap: int = 0

    def time_round(self) -> float:
        torch.manual_seed(0)
        self._model = model = CharTransformer(CONTEXT)
        self._gradients = {p: draw_gradient(self.rank, *p.shape) for p in model.parameters()}
        inner = torch.optim.SGD(model.parameters(), lr=1e-3)
        optimizer, block = distribute_steps(
            model, inner, self.sync_every, fragments=self.fragments, overlap=self.overlap
        )
        warmup, steps = (self.sync_every, 2 * self.sync_every) if self.sync_every else (4, 10)
        with block:
            self._train(optimizer, warmup)
            api.barrier()
            start = time.perf_counter()
            self._train(optimizer, steps)
            return (time.perf_counter() - start) / steps

    def _train(self, optimizer: torch.optim.Optimizer, steps: int) -> None:
        for _ in range(steps):
            optimizer.zero_grad()
            time.sleep(COMPUTE)
            for parameter, gradient in self._gradients.items():
                parameter.grad = gradient.clone()
            optimizer.step()

    def check_round(self) -> int:
        return self.count_unequal_replicas(self._model)

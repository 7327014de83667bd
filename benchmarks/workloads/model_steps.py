"""Times the steps of a small and a large model, whose computation is short, under any front end."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from typing import Final

import torch
from torch import nn

from benchmarks.harness.spec import Spec, Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.front_ends import distribute_model, shard_model

BATCH: Final = 8  # of each rank in a step
LAYERS: Final = 4
SMALL_WIDTH: Final = 64
LARGE_STEPS: Final = 2  # in a round
RATE: Final = 0.1


class _Training:
    def __init__(self, spec: Spec, width: int, *, is_sharded: bool) -> None:
        torch.manual_seed(0)
        blocks = (nn.Sequential(nn.Linear(width, width), nn.GELU()) for _ in range(LAYERS))
        model = nn.Sequential(*blocks)
        self.width = width
        self._initial = [weight.detach().clone() for weight in model.parameters()]
        self._model, self._optimizer = (
            shard_model(model, RATE) if is_sharded else distribute_model(spec, model, RATE)
        )
        self._is_sharded = is_sharded

    def time_steps(self, batches: torch.Tensor) -> float:
        """Return the seconds of a mean step."""
        start = time.perf_counter()
        for inputs, targets in batches:
            self._optimizer.zero_grad()
            (self._model(inputs) - targets).square().sum(1).mean().backward()
            self._optimizer.step()
        return (time.perf_counter() - start) / len(batches)

    @torch.no_grad()
    def measure_movement(self) -> list[float]:
        """Return how far each parameter has moved. All ranks must call this."""
        weights = (w.full_tensor() if self._is_sharded else w for w in self._model.parameters())  # type: ignore[attr-defined]
        return [float(now.dist(old)) for now, old in zip(weights, self._initial, strict=True)]


@dataclass
class ModelSteps(Workload):
    """Trains both models in each round. Its details are the seconds of their steps on rank 0.

    The large one has the job's ``nbytes``. All front ends must move the weights equally far.
    """

    traits = Traits(warmup_rounds=3)

    is_sharded: bool = False  # by FSDP2
    repeats: int = 40  # steps of the small model in a round

    def set_up(self) -> None:
        widths = {"large": math.isqrt(self.spec.nbytes // 4 // LAYERS), "small": SMALL_WIDTH}
        self._models = {
            name: _Training(self.spec, width, is_sharded=self.is_sharded)
            for name, width in widths.items()
        }

    def prepare_round(self) -> None:
        torch.manual_seed(1000 * self.rank + self.round)
        steps = {"large": LARGE_STEPS, "small": self.repeats}
        self._batches = {
            name: torch.randn(steps[name], 2, BATCH, model.width) / model.width**0.5
            for name, model in self._models.items()
        }

    def time_round(self) -> float:
        self._seconds = {}
        for name, model in self._models.items():
            self.gather_values(0)  # a barrier that all front ends have
            self._seconds[name] = model.time_steps(self._batches[name])
        return sum(self._seconds.values())

    def check_round(self) -> int:
        """Count the parameters that have not moved."""
        return sum(not 0 < distance < math.inf for distance in self.read_result())

    def read_details(self) -> dict[str, float]:
        return self._seconds

    def read_result(self) -> list[float]:
        return [each for model in self._models.values() for each in model.measure_movement()]

"""Trains a model whose layers only sleep, to measure the gain of scheduling.

- Computation is replaced by sleeping, for the times in the layer profile of a real model. Real
  computation would occupy the processors, which sum gradients and simulate all machines.
- If a sleep was too long, the next one is shorter, so that the average time is right.
- Gradients, hooks, optimizer steps and transfers are real. Gradients are random numbers times a
  factor that depends on the rank and the step, and the final weights are checked element by
  element. So one wrong sum in any step is found.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from itertools import pairwise
from statistics import median
from typing import Any, Final

import torch
from torch import nn

from benchmarks.harness.workload import Workload
from benchmarks.workloads.front_ends import distribute_model
from benchmarks.workloads.gradients import draw_gradient
from tests.scheduler.simulator.profiles import Layer, profile

STEPS: Final = 4  # consecutive steps in a round
ROUNDING: Final = 2e-5  # the relative error of a weight after hundreds of steps


class Pace:
    """State shared by a rank's simulated layers: the current step and the accumulated oversleep."""

    def __init__(self, rank: int, size: int) -> None:
        self.rank = rank
        self.size = size
        self.step = 0
        self._late = 0.0

    def sleep_until(self, end: float) -> None:
        """Sleep until a time, minus the excess of earlier sleeps."""
        end -= self._late
        left = end - time.perf_counter()
        if left > 0:
            time.sleep(left)
        self._late = time.perf_counter() - end

    def choose_factor(self) -> float:
        """Return the factor of this rank's gradients in this step."""
        return float(self.rank + 1 + self.step % 3)

    def sum_factors(self, steps: int) -> float:
        """Return the sum of the mean factors over ``steps`` steps."""
        return sum((self.size + 1) / 2 + step % 3 for step in range(steps))


class _Busy(torch.autograd.Function):
    """Sleeps for the layer's computation, and returns the gradients of this step."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, layer: SleepingLayer, *_parameters: torch.Tensor) -> Any:
        ctx.layer = layer
        layer.pace.sleep_until(time.perf_counter() + layer.shape.forward)
        return x.clone()

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        layer: SleepingLayer = ctx.layer
        end = time.perf_counter() + layer.shape.backward
        mine = [place * layer.pace.choose_factor() for place in layer.places]
        layer.pace.sleep_until(end)
        return (grads[0], None, *mine)


class SleepingLayer(nn.Module):
    """One layer of the profile, with parameters of the same sizes, initially zero."""

    def __init__(self, shape: Layer, pace: Pace) -> None:
        super().__init__()
        for number, count in enumerate(shape.tensors):
            self.register_parameter(f"w{number}", nn.Parameter(torch.zeros(count)))
        self.shape = shape
        self.pace = pace
        self.places = [draw_gradient(count, count) for count in shape.tensors]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        out: torch.Tensor = _Busy.apply(x, self, *self.parameters())
        return out

    def count_wrong(self, total: float) -> int:
        """Count the wrong elements of the weights, given the result of ``Pace.sum_factors``."""
        return sum(
            int((~weight.isclose(-total * place, rtol=ROUNDING)).sum())
            for weight, place in zip(self.parameters(), self.places, strict=True)
        )


@dataclass
class SleepingSteps(Workload):
    """Times a steady-state step of a model's profile, shrunk to the job's bytes."""

    model: str = "vgg16"
    compute: float = 0.0  # seconds of computation in a step

    def set_up(self) -> None:
        shape = profile(self.model).shrunk(self.spec.nbytes).paced(self.compute)
        self.nbytes = STEPS * shape.nbytes
        self._pace = Pace(self.rank, self.spec.workers)
        self._layers = [SleepingLayer(layer, self._pace) for layer in shape.layers]
        model = nn.Sequential(*self._layers)
        self._model, self._optimizer = distribute_model(self.spec, model, 1.0)

    def time_round(self) -> float:
        inputs, clock = torch.zeros(1, requires_grad=True), [time.perf_counter()]
        for _ in range(STEPS):
            self._optimizer.zero_grad()
            self._model(inputs).sum().backward()
            self._optimizer.step()
            self._pace.step += 1
            clock.append(time.perf_counter())
        if self.spec.front_end == "cross_barrier":
            self._optimizer.flush()
        # The first step waits for no earlier sums.
        return median(end - start for start, end in pairwise(clock[1:]))

    def check_round(self) -> int:
        total = self._pace.sum_factors(self._pace.step)
        return sum(layer.count_wrong(total) for layer in self._layers)

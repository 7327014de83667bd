"""The calls of an FSDP step for a large model in bfloat16, without any computation."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Final

import torch
import torch.distributed as dist

from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload

SHIFT: Final = 1000  # weights between the starts of two layers, which overlap to save memory
CHANGED: Final = 0.14  # the share of weights that a step changes


@dataclass
class LargeShards(Workload):
    """Its details are seconds for each GB of the model. The last layer of each pass is checked."""

    traits = Traits(warmup_rounds=2)

    layers: int = 40

    def set_up(self) -> None:
        torch.manual_seed(0)  # each rank has the data of all, to check its results
        size = self.spec.workers
        count = self.spec.nbytes // (2 * self.layers * size)
        self._pool = (0.02 * torch.randn(size, count + SHIFT * self.layers)).bfloat16()
        self._weights = [self._pool.narrow(1, SHIFT * n, count) for n in range(self.layers)]
        gradients = (1e-4 * torch.randn(size, size, count)).bfloat16()
        self._gradient = gradients[self.rank].flatten()
        self._expected = gradients[:, self.rank].float().mean(0).bfloat16()
        self._gathered = torch.zeros(2, size * count, dtype=torch.bfloat16)
        self._mean = torch.zeros_like(self._expected)

    def prepare_round(self) -> None:
        self._pool.view(torch.int16).add_(torch.rand(self._pool.shape) < CHANGED)
        self._mean.zero_()

    def time_round(self) -> float:
        self._times = [time.perf_counter()]
        for whole in self._gathered:
            for shards in self._weights:
                dist.all_gather_single(whole, shards[self.rank])
            self._times.append(time.perf_counter())
        for _ in self._weights:
            dist.reduce_scatter_single(self._mean, self._gradient, dist.ReduceOp.AVG)
        self._times.append(time.perf_counter())
        return self._times[-1] - self._times[0]

    def check_round(self) -> int:
        wrong = self._gathered != self._weights[-1].flatten(), self._mean != self._expected
        return sum(int(each.count_nonzero()) for each in wrong)

    def read_details(self) -> dict[str, float]:
        start, changed, repeated, end = (1e9 * now / self.spec.nbytes for now in self._times)
        return {
            "step": end - start,
            "changed": changed - start,
            "repeated": repeated - changed,
            "scatter": end - repeated,
        }

"""Trains a transformer of 16 MB with stock DDP, and keeps the time of every step."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from statistics import mean
from typing import Any, Final, Literal

import torch
from torch import nn

from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.gradients import round_like_autocast
from benchmarks.workloads.sent_bytes import count_sent_bytes
from benchmarks.workloads.site_hook import BUCKET_MB, SiteHook

WIDTH: Final = 192
VOCABULARY: Final = 2048
TOKENS: Final = 16  # of each rank in a step


@dataclass
class DdpSteps(Workload):
    """Times the mean step after the first round. The longest step includes that round.

    It imports only torch, since each rank that a launcher starts pays for its own imports.
    """

    traits = Traits(warmup_rounds=1, takes_mean=True)

    steps: int = 5  # in a round
    layers: int = 8
    precision: Literal["fp32", "amp"] = "fp32"  # amp only rounds the matrices' gradients
    site_hook: bool = False  # whether DDP sums within each site first; for Gloo

    def set_up(self) -> None:
        torch.manual_seed(0)
        blocks = (
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, "gelu") for _ in range(self.layers)
        )
        model = nn.Sequential(nn.Linear(WIDTH, WIDTH), *blocks, nn.Linear(WIDTH, VOCABULARY))
        if self.precision == "amp":
            round_like_autocast(model)
        self._weights = list(model.parameters())
        self._initial = [weight.detach().clone() for weight in self._weights]
        self.nbytes = self.steps * sum(weight.nbytes for weight in self._weights)
        bucket_mb = BUCKET_MB if self.site_hook else None
        self._model = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=bucket_mb)
        if self.site_hook:
            self._model.register_comm_hook(SiteHook(self._list_sites()), SiteHook.average)
        self._optimizer = torch.optim.SGD(self._weights, 0.01)
        self._seconds: list[float] = []
        torch.manual_seed(self.rank)

    def _list_sites(self) -> list[list[int]]:
        spec = self.spec
        sites: list[list[int]] = [[] for _ in range(spec.network.sites)]
        for rank in range(spec.workers):
            sites[spec.site_numbers[f"w{rank // spec.per_machine}"]].append(rank)
        return sites

    def time_round(self) -> float:
        self._sent = count_sent_bytes()
        self._seconds += [self._time_step() for _ in range(self.steps)]
        return mean(self._seconds[-self.steps :])

    def _time_step(self) -> float:
        start = time.perf_counter()
        self._optimizer.zero_grad()
        inputs, labels = torch.randn(TOKENS, WIDTH), torch.randint(VOCABULARY, (TOKENS,))
        nn.functional.cross_entropy(self._model(inputs), labels).backward()
        self._optimizer.step()
        return time.perf_counter() - start

    def check_round(self) -> int:
        """Count the parameters that have not moved."""
        self._sent = count_sent_bytes() - self._sent  # all ranks have received theirs by now
        return sum(not 0 < distance < math.inf for distance in self.read_result())

    @torch.no_grad()
    def read_result(self) -> list[float]:
        """Return how far each parameter has moved."""
        return [float(a.dist(b)) for a, b in zip(self._weights, self._initial, strict=True)]

    def read_details(self) -> dict[str, float]:
        return {"link_bytes": self._sent / self.steps}

    def read_summary(self) -> dict[str, Any]:
        return {"steps": self.steps, "longest_step_s": max(self._seconds)}

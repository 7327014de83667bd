"""Several jobs sum tensors back to back, and compete for the link of one server."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from typing import Final

import torch

from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.gradients import count_wrong, draw_gradient, sum_gradients
from gradsum.worker.public import api

TENSORS: Final = 16


@dataclass
class CompetingSums(Workload):
    """Sums for ``seconds``, and counts all but the first sixth of that time."""

    traits = Traits(warmup_rounds=0)

    seconds: float = 30.0

    def set_up(self) -> None:
        self._shape = TENSORS, self.spec.nbytes // TENSORS // 4

    def time_round(self) -> float:
        tensors = [row.clone() for row in draw_gradient(self.rank, *self._shape)]
        ends, is_over, start = [], False, time.perf_counter()
        while not is_over:
            is_late = torch.tensor([float(time.perf_counter() - start > self.seconds)])
            *self._sums, late_ranks = api.push_pull([*tensors, is_late], average=False, name="sums")
            is_over = bool(late_ranks > 0)
            ends.append(time.perf_counter() - start)
        counted = [end for end in ends if self.seconds / 6 <= end <= self.seconds]
        self._period = (counted[-1] - counted[0]) / (len(counted) - 1)
        return self._period

    def check_round(self) -> int:
        return count_wrong(torch.stack(self._sums), sum_gradients(api.size(), *self._shape))

    def read_summary(self) -> dict[str, float]:
        """Return the bytes per second that this rank's job sends to the server."""
        return {os.environ["GRADSUM_JOB"]: api.size() * self.spec.nbytes / self._period}

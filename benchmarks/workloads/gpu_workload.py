"""What all workloads on real GPUs share."""

from __future__ import annotations

import gc
import time
from abc import abstractmethod
from dataclasses import dataclass

import torch

from benchmarks.harness.gpus import TIME_FACTOR
from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from benchmarks.workloads.sent_bytes import count_sent_bytes


@dataclass
class GpuWorkload(Workload):
    """Times a round from an idle GPU to an idle GPU, and counts the bytes that it sends."""

    traits = Traits(warmup_rounds=2, deadline=45 * TIME_FACTOR, repeats_nccl=True)

    @abstractmethod
    def launch_round(self) -> None:
        """Launch the work of a round."""

    def begin_round(self) -> None:
        super().begin_round()
        torch.cuda.synchronize()
        self._sent = count_sent_bytes()

    def time_round(self) -> float:
        start = time.perf_counter()
        self.launch_round()
        torch.cuda.synchronize()
        return time.perf_counter() - start

    def read_details(self) -> dict[str, float]:
        return {"link_bytes": count_sent_bytes() - self._sent}

    def tear_down(self) -> None:
        vars(self).clear()
        gc.collect()
        torch.cuda.empty_cache()
